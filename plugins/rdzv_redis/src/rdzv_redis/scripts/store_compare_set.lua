-- Writes `desired` if the key holds `expected`. Returns the value after the call.
-- KEYS store; ARGV ttl key expected desired
local store = KEYS[1]
local ttl = tonumber(ARGV[1])
local key = ARGV[2]
local expected = ARGV[3]
local desired = ARGV[4]

-- Like torch's TCPStore: a missing key is written only if `expected` is empty; otherwise `expected` is returned.
local value = redis.call('HGET', store, key)
if not value and expected ~= '' then return expected end
if value and value ~= expected then return value end

redis.call('HSET', store, key, desired)
expire_no_earlier(store, ttl)
notify_of_key(store, key)
return desired
