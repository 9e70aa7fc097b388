-- Writes the register by compare-and-set, and wakes only the node `first`. The next set_state wakes the others.
-- KEYS register pages; ARGV state token write-id first group readers
-- `readers` has for each page of `group` the ids of its readers, and then a comma.
local register = KEYS[1]
local state, expected_token, write_id, first, group, readers = unpack(ARGV)

local reply = compare_and_set(register, state, expected_token, write_id)
local has_won = reply[1] == 1
if not has_won then return reply end

local token = reply[2]
local message = token .. ' ' .. state
local has_reached_first = notify(register .. ':' .. first, message)
if has_reached_first then
  redis.call('HSET', register, 'group', group, 'readers', readers)
else -- a node of an older release has no channel of its own
  notify(register, message)
end
return reply
