-- Adds to the number under a key. Returns the sum as text: a number of Lua cannot hold all 64 bits.
-- KEYS store; ARGV ttl key amount
local store = KEYS[1]
local ttl = tonumber(ARGV[1])
local key = ARGV[2]
local amount = ARGV[3]

-- HINCRBY takes only a plain number. torch's stores take blanks, a sign and digits, and ignore the rest.
local function rewrite_as_plain_number(value)
  local is_plain = value == '0' or string.match(value, '^-?[1-9]%d*$')
  if is_plain then return end

  local sign, digits = string.match(value, '^%s*([+-]?)0*(%d+)')
  if not digits then return end -- HINCRBY reports it

  local number = digits
  if sign == '-' and digits ~= '0' then number = '-' .. digits end
  redis.call('HSET', store, key, number)
end

local value = redis.call('HGET', store, key)
if value then rewrite_as_plain_number(value) end

redis.call('HINCRBY', store, key, amount)
expire_no_earlier(store, ttl)
notify_of_key(store, key)
return redis.call('HGET', store, key)
