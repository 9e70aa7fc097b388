-- KEYS store; ARGV ttl key [key ...]. Returns the values; 0 for a missing key.
local store, ttl = KEYS[1], tonumber(ARGV[1])
local values = {}
for i = 2, #ARGV do
  values[i - 1] = redis.call('HGET', store, ARGV[i]) or 0
end
if redis.call('EXISTS', store) == 1 then expire_no_earlier(store, ttl) end
return values
