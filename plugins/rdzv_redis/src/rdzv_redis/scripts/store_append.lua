-- Appends to the value of a key.
-- KEYS store; ARGV ttl key value
local store = KEYS[1]
local ttl = tonumber(ARGV[1])
local key = ARGV[2]
local suffix = ARGV[3]

local old_value = redis.call('HGET', store, key) or ''
redis.call('HSET', store, key, old_value .. suffix)
expire_no_earlier(store, ttl)
notify_of_key(store, key)
return 1
