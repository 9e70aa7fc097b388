-- Stores the record of a node, and takes the leader lease if the node wants it.
-- KEYS live nodes tombstones log register; ARGV id seq record ttl lead [with-state]
local live, nodes, tombstones, log, register = unpack(KEYS)
local id = ARGV[1]
local seq = ARGV[2]
local record = ARGV[3]
local ttl = tonumber(ARGV[4])
local wants_to_lead = ARGV[5] == '1'
local wants_state = ARGV[6] ~= nil

local fields = redis.call('HMGET', nodes, 'leader', 'lease', node_field(id), 'arrival', 'version')
local lease = {fields[1], fields[2]}
local stored = fields[3]
local last_arrival = fields[4] or '0'
local old_version = fields[5]
local old_seq, arrival, old_record = string.match(stored or '', '^(%d+) (%d+) (.*)$')

local is_alive = false
if stored then
  local expires_at = redis.call('ZSCORE', live, live_entry(old_seq, id)) or '0'
  is_alive = tonumber(expires_at) > now
end

-- A late request must neither bring back a node that has withdrawn, nor replace a newer record.
local withdrawn_seq = read_tombstone(tombstones, id)
local has_withdrawn_since = withdrawn_seq and not is_newer(seq, withdrawn_seq)
local has_newer_record = is_alive and is_newer(old_seq, seq)
if has_withdrawn_since or has_newer_record then
  local _, lease_left = update_lease(nodes, register, '', ttl, false, lease) -- without an id, it only reads
  return keep_alive_reply(0, 0, lease_left, register)
end

-- Readers may have seen the old record, even if it has expired.
local was_listed = false
if stored then was_listed = redis.call('ZREM', live, live_entry(old_seq, id)) == 1 end

local live_ms_left = redis.call('PTTL', live)
if live_ms_left == NO_KEY or not old_version then redis.call('DEL', log) end -- it belongs to a roster that was lost

-- A node keeps its place in the order of arrival only while it is alive.
if not is_alive then
  last_arrival = decimal(last_arrival + 1)
  arrival = last_arrival
end

-- The same record again is no news for the leader.
local is_unchanged = is_alive and old_record == record
local version = old_version
if not is_unchanged or not old_version then version = version_after(old_version) end

local new_stored = seq .. ' ' .. arrival .. ' ' .. record
redis.call('HSET', nodes, node_field(id), new_stored, 'arrival', last_arrival, 'version', version)
renew(nodes, ttl)
if withdrawn_seq then redis.call('HDEL', tombstones, id) end
redis.call('ZADD', live, decimal(ttl_start + ttl), live_entry(seq, id))
renew(live, ttl, live_ms_left)

if version ~= old_version then
  local change = JOINED
  if was_listed then change = CHANGED end
  log_change(log, version, change, id)
  notify(live, version)
end
renew(log, ttl)
if was_listed then shorten_log(log, live) end -- for a new node, the log may grow as the roster does

local leads, lease_left = update_lease(nodes, register, id, ttl, wants_to_lead, lease)
if not wants_state then return keep_alive_reply(1, leads, lease_left, register) end

-- The register's bytes save a new node its first read.
local token, state = unpack(redis.call('HMGET', register, 'token', 'state'))
return {1, leads, decimal(lease_left), token or 0, publish_error or 0, state or 0}
