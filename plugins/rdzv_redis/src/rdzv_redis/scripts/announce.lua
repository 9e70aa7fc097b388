-- KEYS live nodes tombstones log register; ARGV id seq record ttl lead [with-state]
local live, nodes, tombstones, log, register = unpack(KEYS)
local id, seq, record, ttl, lead = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5] == '1'
local renew = keeper(ttl)

local buried = tombstone(tombstones, id)
if buried and not above(seq, buried) then
  return answer(0, 0, select(2, lease(nodes, register, '', ttl, false)), register)
end

local stored = redis.call('HGET', nodes, 'node:' .. id)
local old_seq, arrival, old_record, alive
local listed = false -- readers may have seen the record, even if it has expired
if stored then
  old_seq, arrival, old_record = string.match(stored, '^(%d+) (%d+) (.*)$')
  alive = alive_until(live, nodes, old_seq, id)
  if alive and above(old_seq, seq) then
    return answer(0, 0, select(2, lease(nodes, register, '', ttl, false)), register)
  end
  listed = redis.call('ZREM', live, old_seq .. ' ' .. id) == 1
end
if redis.call('EXISTS', live) == 0 then redis.call('DEL', log) end -- it belongs to a roster that was lost
if not alive then arrival = redis.call('HINCRBY', nodes, 'arrival', 1) end
renew(nodes)

redis.call('HDEL', tombstones, id)
redis.call('HSET', nodes, 'node:' .. id, seq .. ' ' .. arrival .. ' ' .. record)
redis.call('ZADD', live, text(from + ttl), seq .. ' ' .. id)
renew(live)
if not alive or old_record ~= record then
  changed(live, nodes, log, listed and '=' or '+', {id}, renew)
else
  renew(log)
end

local leads, remaining = lease(nodes, register, id, ttl, lead)
if not ARGV[6] then return answer(1, leads, remaining, register) end
local token, state = unpack(redis.call('HMGET', register, 'token', 'state'))
return {1, leads, text(remaining), token, unsent or false, state}
