-- Returns the values of the keys; 0 for a missing key.
-- KEYS store; ARGV ttl key [key ...]
local store = KEYS[1]
local ttl = tonumber(ARGV[1])

local values = {}
for i = 2, #ARGV do
  local value = redis.call('HGET', store, ARGV[i])
  table.insert(values, value or 0)
end

-- The keys stay for `ttl` after the last use, and a read is a use.
if redis.call('EXISTS', store) == 1 then expire_no_earlier(store, ttl) end
return values
