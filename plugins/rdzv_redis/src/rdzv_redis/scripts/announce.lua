-- KEYS live nodes tombstones log register; ARGV id seq record ttl lead [with-state]
local live, nodes, tombstones, log, register = unpack(KEYS)
local id, seq, record, ttl, lead = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5] == '1'
local renew = keeper(ttl)

local held = redis.call('HMGET', nodes, 'leader', 'lease', 'node:' .. id, 'arrival', 'version')
local stored, arrivals, before = held[3], held[4] or '0', held[5]
local old_seq, arrival, old_record = string.match(stored or '', '^(%d+) (%d+) (.*)$')
local alive = stored and tonumber(redis.call('ZSCORE', live, old_seq .. ' ' .. id) or '0') > now
local buried = tombstone(tombstones, id)
if (buried and not above(seq, buried)) or (alive and above(old_seq, seq)) then
  return answer(0, 0, select(2, lease(nodes, register, '', ttl, false, held)), register)
end

-- Readers may have seen the record, even if it has expired.
local listed = stored and redis.call('ZREM', live, old_seq .. ' ' .. id) == 1
local live_for = redis.call('PTTL', live)
if live_for == -2 or not before then redis.call('DEL', log) end -- it belongs to a roster that was lost
if not alive then
  arrivals = text(arrivals + 1)
  arrival = arrivals
end
local version = alive and old_record == record and before or version_after(before)

redis.call('HSET', nodes, 'node:' .. id, seq .. ' ' .. arrival .. ' ' .. record, 'arrival', arrivals, 'version', version)
renew(nodes)
if buried then redis.call('HDEL', tombstones, id) end
redis.call('ZADD', live, text(from + ttl), seq .. ' ' .. id)
renew(live, live_for)
if version ~= before then
  redis.call('ZADD', log, version, version .. (listed and ' =' or ' +') .. id)
  notify(live, version)
end
renew(log)
if listed then shorten(log, live) end

local leads, remaining = lease(nodes, register, id, ttl, lead, held)
if not ARGV[6] then return answer(1, leads, remaining, register) end
local token, state = unpack(redis.call('HMGET', register, 'token', 'state'))
return {1, leads, text(remaining), token or 0, unsent or 0, state or 0}
