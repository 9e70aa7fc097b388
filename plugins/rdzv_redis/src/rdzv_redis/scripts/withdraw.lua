-- Removes the record of a node, leaves a tombstone, and gives up the lease. Returns 0 if the request is late.
-- KEYS live nodes tombstones log register pages groups; ARGV id seq ttl keep ('' for none)
local live, nodes, tombstones, log, register, pages, groups = unpack(KEYS)
local id = ARGV[1]
local seq = ARGV[2]
local ttl = tonumber(ARGV[3])
local keep = tonumber(ARGV[4])

allow_oom(nodes)

-- A late request must replace neither a newer tombstone nor a newer record.
local withdrawn_seq = read_tombstone(tombstones, id)
if withdrawn_seq and is_newer(withdrawn_seq, seq) then return 0 end

local change = WITHDREW_WITHOUT_RECORD
local stored = redis.call('HGET', nodes, node_field(id))
if stored then
  local old_seq = seq_of(stored)
  local has_newer_record = alive_until(live, nodes, old_seq, id) and is_newer(old_seq, seq)
  if has_newer_record then return 0 end

  redis.call('HDEL', nodes, node_field(id))
  -- Readers may have seen the record, even if it has expired.
  local was_listed = redis.call('ZREM', live, live_entry(old_seq, id)) == 1
  if was_listed then change = LEFT end
end

local is_retry = withdrawn_seq == seq
if not is_retry then
  redis.call('HSET', tombstones, id, seq .. ' ' .. decimal(ttl_start + ttl))
  expire_no_earlier(tombstones, ttl)
  log_departures(live, nodes, log, change, {id}, function(key) renew(key, ttl) end)
  renew(live, ttl)
  renew(nodes, ttl)
end
update_lease(nodes, register, id, ttl, false)

-- The node says how long the run stays from now on. That may be shorter than before.
if keep then
  if redis.call('EXISTS', register) == 1 then redis.call('HSET', register, 'keep', decimal(keep)) end
  expire(register, keep)
  expire(pages, keep)
  expire(groups, keep)
end
return 1
