-- Stores the pages of a group, and deletes the groups that have expired.
-- KEYS pages groups; ARGV group keep page...
-- `pages` is one hash for all groups: "<index> <group>" -> page, with indexes from 0. `groups` has the expiry of each.
local pages, groups = unpack(KEYS)
local group = ARGV[1]
local keep = tonumber(ARGV[2])
local FIRST_PAGE = 3 -- in ARGV

for _, expired_group in ipairs(redis.call('ZRANGEBYSCORE', groups, '-inf', decimal(now))) do
  local index = 0
  while redis.call('HDEL', pages, page_field(index, expired_group)) == 1 do
    index = index + 1
  end
  redis.call('ZREM', groups, expired_group)
end

-- A page never changes once it is stored.
for i = FIRST_PAGE, #ARGV do
  redis.call('HSETNX', pages, page_field(i - FIRST_PAGE, group), ARGV[i])
end
expire_no_earlier(pages, keep)

local old_expires_at = tonumber(redis.call('ZSCORE', groups, group) or '0')
local expires_at = math.max(ttl_start + keep, old_expires_at)
redis.call('ZADD', groups, decimal(expires_at), group)
expire_no_earlier(groups, keep)
return 1
