-- Renews the record of a node, and its lease. The leader also renews the register, and the pages of `group`.
-- KEYS live nodes register [pages groups]; ARGV id seq ttl lead [keep group]
local live, nodes, register, pages, groups = unpack(KEYS)
local id = ARGV[1]
local seq = ARGV[2]
local ttl = tonumber(ARGV[3])
local wants_to_lead = ARGV[4] == '1'

local expires_at = alive_until(live, nodes, seq, id)
if not expires_at then
  -- A node without a record loses its lease, so that another node can lead. If the node has announced itself again
  -- meanwhile, this keep-alive is late, and the lease stays.
  local stored = redis.call('HGET', nodes, node_field(id))
  local has_announced_again = stored and alive_until(live, nodes, seq_of(stored), id)
  local resigning_id = id
  if has_announced_again then resigning_id = '' end

  local _, lease_left = update_lease(nodes, register, resigning_id, ttl, false)
  return keep_alive_reply(0, 0, lease_left, register)
end

allow_oom(nodes)
local new_expires_at = ttl_start + ttl
redis.call('ZADD', live, decimal(new_expires_at), live_entry(seq, id))
renew(live, ttl)
renew(nodes, ttl)

-- With a shorter TTL, the record expires earlier than readers expect.
if new_expires_at < expires_at then notify(live, '') end

local leads, lease_left = update_lease(nodes, register, id, ttl, wants_to_lead)
if leads == 1 and pages then
  local keep = tonumber(ARGV[5])
  local group = ARGV[6]

  if redis.call('EXISTS', register) == 1 then
    -- The first `keep` replaces the default expiry, even if it is shorter.
    if not redis.call('HGET', register, 'keep') then expire(register, keep) end
    redis.call('HSET', register, 'keep', decimal(keep))
    expire_no_earlier(register, keep)
  end

  local has_pages = redis.call('ZSCORE', groups, group)
  if has_pages then
    redis.call('ZADD', groups, decimal(ttl_start + keep), group)
    expire_no_earlier(pages, keep)
    expire_no_earlier(groups, keep)
  end
end
return keep_alive_reply(1, leads, lease_left, register)
