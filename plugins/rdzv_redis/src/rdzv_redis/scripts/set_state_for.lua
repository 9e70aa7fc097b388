-- KEYS register pages; ARGV state token write-id first group readers
-- Wakes only the node `first`. `readers` has for each page of `group` the ids of its readers, and then a comma.
local register = KEYS[1]
local state, expected, write_id, first, group, readers = unpack(ARGV)

local written = compare_and_set(register, state, expected, write_id)
if written[1] == 0 then return written end

local message = written[2] .. ' ' .. state
if notify(register .. ':' .. first, message) then
  redis.call('HSET', register, 'group', group, 'readers', readers)
else -- a node of an older release has no channel of its own
  notify(register, message)
end
return written
