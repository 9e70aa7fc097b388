-- Deletes a key. Returns 1 if it existed, else 0.
-- KEYS store; ARGV key
local store = KEYS[1]
local key = ARGV[1]

return redis.call('HDEL', store, key)
