-- Removes and returns the oldest value of a queue; 0 if it is empty. store_push.lua says how a queue is stored.
-- KEYS queues; ARGV ttl key
local queues = KEYS[1]
local ttl = tonumber(ARGV[1])
local key = ARGV[2]
local first_field = 'first ' .. key
local last_field = 'last ' .. key

local bounds = redis.call('HMGET', queues, first_field, last_field)
if not bounds[2] then return 0 end
local first = tonumber(bounds[1])
local last = tonumber(bounds[2])

local value_field = first .. ' ' .. key
local value = redis.call('HGET', queues, value_field)
redis.call('HDEL', queues, value_field)

if first == last then -- an empty queue has no fields
  redis.call('HDEL', queues, first_field, last_field)
else
  redis.call('HSET', queues, first_field, first + 1)
  expire_no_earlier(queues, ttl)
end
return value or 0
