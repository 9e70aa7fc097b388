-- Writes the register by compare-and-set, and sends it to all nodes. A quiet write sends nothing.
-- KEYS register pages; ARGV state token ('' if it must be empty) write-id [quiet]
local register, pages = unpack(KEYS)
local state, expected_token, write_id, is_quiet = unpack(ARGV)

-- Sends each page to the channels of its readers, as "@<length of the field> <field><page>".
-- `readers` has for each page the ids of its readers, and then a comma.
local function send_pages(group, readers)
  local index = 0
  for ids in string.gmatch(readers, '([^,]*),') do
    local field = page_field(index, group)
    local page = redis.call('HGET', pages, field)
    if page then -- a lost page must not hold the register back
      local message = '@' .. #field .. ' ' .. field .. page
      for id in string.gmatch(ids, '%S+') do
        notify(register .. ':' .. id, message)
      end
    end
    index = index + 1
  end
end

local reply = compare_and_set(register, state, expected_token, write_id)
local has_won = reply[1] == 1
if not has_won or is_quiet then return reply end

-- After set_state_for, the members still need their pages. The server sends all that one script has for a client at
-- once. So a member wakes once, with its page and the register.
local group, readers = unpack(redis.call('HMGET', register, 'group', 'readers'))
if group and readers then
  redis.call('HDEL', register, 'group', 'readers')
  send_pages(group, readers)
end

local token = reply[2]
notify(register, token .. ' ' .. state)
return reply
