-- Deletes all keys of a run. Returns the ids of the live nodes; if there are any, nothing is deleted.
-- KEYS live nodes tombstones log register pages groups store queues history
local live = KEYS[1]
local nodes = KEYS[2]
local register = KEYS[5]

local live_ids = {}
for _, entry in ipairs(redis.call('ZRANGEBYSCORE', live, '(' .. decimal(now), '+inf')) do
  local seq, id = split_live_entry(entry)
  if alive_until(live, nodes, seq, id) then table.insert(live_ids, id) end
end
if #live_ids > 0 then return live_ids end

for _, key in ipairs(KEYS) do
  redis.call('DEL', key)
end

-- Wake the clients that wait for the roster or the register.
notify(live, '')
notify(register, '')
return {}
