-- Writes several values.
-- KEYS store; ARGV ttl key value [key value ...]
local store = KEYS[1]
local ttl = tonumber(ARGV[1])

for i = 2, #ARGV, 2 do
  local key = ARGV[i]
  local value = ARGV[i + 1]
  redis.call('HSET', store, key, value)
  notify_of_key(store, key)
end
expire_no_earlier(store, ttl)
return 1
