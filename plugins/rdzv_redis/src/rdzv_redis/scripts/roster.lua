-- Reads the live records, or those that have changed since the version `seen`.
-- KEYS live nodes tombstones log; ARGV seen ('' for none)
-- Returns {version, milliseconds until a record expires (-1: none)} if the version is `seen`; else also
-- {.., .., base ('' if complete), {id, "<seq> <arrival> <record>", ...}, gone ids, withdrawn ids}.
local live, nodes, tombstones, log = unpack(KEYS)
local seen = ARGV[1]
local SHORTEST_EXPIRY_MS = 60000

-- Redis cannot expire a member of a sorted set, so readers remove the records whose time is up.
local function remove_expired_records()
  local entries = redis.call('ZRANGEBYSCORE', live, '-inf', decimal(now))
  if #entries == 0 then return end

  local ids = {}
  for _, entry in ipairs(entries) do
    local seq, id = split_live_entry(entry)
    if read_stored(nodes, seq, id) then redis.call('HDEL', nodes, node_field(id)) end
    redis.call('ZREM', live, entry)
    table.insert(ids, id)
  end

  -- A reader does not prolong a run. It only gives an expiry to a key that it has created.
  local ms_left = math.max(redis.call('PTTL', live), redis.call('PTTL', nodes), SHORTEST_EXPIRY_MS)
  local function expire_if_new(key)
    if redis.call('PTTL', key) == NO_EXPIRY then expire(key, ms_left) end
  end
  log_departures(live, nodes, log, LEFT, ids, expire_if_new)
end

local function ms_until_next_expiry()
  local expires_at = redis.call('ZRANGE', live, 0, 0, 'WITHSCORES')[2]
  if not expires_at then return '-1' end
  return decimal(math.max(tonumber(expires_at) - now, 0))
end

local function read_all_records()
  local records = {}
  for _, entry in ipairs(redis.call('ZRANGE', live, 0, -1)) do
    local seq, id = split_live_entry(entry)
    local stored = read_stored(nodes, seq, id)
    if stored then
      table.insert(records, id)
      table.insert(records, stored)
    end
  end
  return records
end

-- Returns the records that have changed since `seen`, and the ids of the nodes that have gone.
local function read_changes()
  local records = {}
  local gone = {}
  local is_done = {}
  for _, entry in ipairs(redis.call('ZRANGEBYSCORE', log, '(' .. seen, '+inf')) do
    local change, id = string.match(entry, '^%d+ ([-+=.])(.*)$')
    if not is_done[id] then
      is_done[id] = true

      -- A node's first change tells whether the reader knows it. One that joined and left after `seen` is not reported.
      local was_listed = change == CHANGED or change == LEFT
      local stored = redis.call('HGET', nodes, node_field(id))
      if stored and redis.call('ZSCORE', live, live_entry(seq_of(stored), id)) then
        table.insert(records, id)
        table.insert(records, stored)
      elseif was_listed then
        table.insert(gone, id)
      end
    end
  end
  return records, gone
end

-- Also deletes the tombstones that have expired.
local function read_withdrawn_ids()
  local ids = {}
  local ids_and_tombstones = redis.call('HGETALL', tombstones)
  for i = 1, #ids_and_tombstones, 2 do
    local id = ids_and_tombstones[i]
    if read_tombstone(tombstones, id) then
      table.insert(ids, id)
    else
      redis.call('HDEL', tombstones, id)
    end
  end
  return ids
end

remove_expired_records()

local version = redis.call('HGET', nodes, 'version') or '0'
local next_expiry = ms_until_next_expiry()
if seen == version then return {version, next_expiry} end

-- The log has all changes since `seen` only if it still has that version.
local has_all_changes = seen ~= '' and redis.call('ZCOUNT', log, seen, seen) > 0
if has_all_changes then
  local records, gone = read_changes()
  return {version, next_expiry, seen, records, gone, read_withdrawn_ids()}
end

local records = read_all_records()
return {version, next_expiry, '', records, {}, read_withdrawn_ids()}
