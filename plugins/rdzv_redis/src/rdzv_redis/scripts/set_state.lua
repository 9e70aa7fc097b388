-- KEYS register pages; ARGV state token ('' if it must be empty) write-id [quiet]
local register, pages = unpack(KEYS)
local state, expected, write_id, is_quiet = unpack(ARGV)

local written = compare_and_set(register, state, expected, write_id)
if written[1] == 0 or is_quiet then return written end

-- The server sends all that one script has for a client at once. So a member wakes once, with its page and the register.
local group, readers = unpack(redis.call('HMGET', register, 'group', 'readers'))
if group and readers then
  redis.call('HDEL', register, 'group', 'readers')
  local index, stem = 0, register .. ':'
  for ids in string.gmatch(readers, '([^,]*),') do
    local name = index .. ' ' .. group
    local page = redis.call('HGET', pages, name)
    if page then
      local message = '@' .. #name .. ' ' .. name .. page
      for id in string.gmatch(ids, '%S+') do notify(stem .. id, message) end
    end
    index = index + 1
  end
end
notify(register, written[2] .. ' ' .. state)
return written
