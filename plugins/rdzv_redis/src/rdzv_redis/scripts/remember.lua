-- Adds an entry to the history, and keeps only the newest `length`. An empty entry only renews the history.
-- KEYS history; ARGV entry length ttl
-- `history` is a sorted set of "<time> <entry>", scored by the time.
local history = KEYS[1]
local entry = ARGV[1]
local length = tonumber(ARGV[2])
local ttl = tonumber(ARGV[3])

if entry ~= '' then
  local time = decimal(now_in_microseconds())
  redis.call('ZADD', history, time, time .. ' ' .. entry)
end
expire_no_earlier(history, ttl)

redis.call('ZREMRANGEBYRANK', history, 0, -1 - length)
return 1
