-- Returns the keys that are neither set nor a non-empty queue.
-- KEYS store queues; ARGV ttl key [key ...]
local store, queues = unpack(KEYS)
local ttl = tonumber(ARGV[1])

local function exists(key)
  if redis.call('HEXISTS', store, key) == 1 then return true end
  return redis.call('HEXISTS', queues, 'last ' .. key) == 1
end

local missing = {}
for i = 2, #ARGV do
  if not exists(ARGV[i]) then table.insert(missing, ARGV[i]) end
end

-- The keys stay for `ttl` after the last use, and a read is a use.
if redis.call('EXISTS', store) == 1 then expire_no_earlier(store, ttl) end
return missing
