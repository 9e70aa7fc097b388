-- Appends a value to a queue.
-- KEYS store queues; ARGV ttl key value
-- A queue is stored in fields of one hash: "<number> <key>" -> value, and "first <key>" and "last <key>" while it is
-- not empty.
local store, queues = unpack(KEYS)
local ttl = tonumber(ARGV[1])
local key = ARGV[2]
local value = ARGV[3]

redis.call('HSETNX', queues, 'first ' .. key, 1)
expire_no_earlier(queues, ttl)

local last = redis.call('HINCRBY', queues, 'last ' .. key, 1)
redis.call('HSET', queues, last .. ' ' .. key, value)
notify_of_key(store, key)
return 1
