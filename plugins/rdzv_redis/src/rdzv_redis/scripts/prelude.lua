-- What all scripts share.
--
-- The stored data:
--
-- * Times are the server's (TIME), in whole milliseconds. Clients' clocks are never used.
-- * `live` is a sorted set of "<seq> <id>", scored by the time at which the record expires.
-- * `nodes` is a hash. "node:<id>" holds "<seq> <arrival> <record>"; `version`, `arrival`, `leader` and `lease` belong
--   to the run.
-- * `gone` is a hash of tombstones: id -> "<seq> <expires>".
-- * `log` is a sorted set of "<version> <change><id>", scored by version. Without the log, a reader gets the complete
--   roster instead of the changes.
-- * `register` is a hash: `state`, `token` ("<count>.<write id>"), and `keep` (milliseconds) once a leader has set it.
--   From set_state_for until the next write it also has `group` and `readers`.
--
-- A script returns 0 for a missing value. For `false` and `nil`, Kvrocks sends a reply that redis-py cannot read.
--
-- Redis does not undo a script that fails halfway. So a key gets its expiry right after the write that may create it.

-- The changes in `log`.
local JOINED = '+'
local CHANGED = '='
local LEFT = '-'
local WITHDREW_WITHOUT_RECORD = '.'

-- The answers of PTTL.
local NO_EXPIRY = -1
local NO_KEY = -2

local SPARE_LOG_ENTRIES = 64
local REGISTER_KEEP_MS = 900000 -- 15 minutes, until a leader sets `keep`

local clock -- the answer of TIME: seconds and microseconds
local now -- in milliseconds, rounded down
local ttl_start -- `now` rounded up. TTLs count from here, so that none is too short.
local publish_command -- PUBLISH, or SPUBLISH in a cluster
local publish_error -- why a message was not sent

-- Runs before each script. In a library of functions, the values above outlive a call.
local function start(command)
  publish_command = command
  publish_error = nil

  clock = redis.call('TIME')
  now = clock[1] * 1000 + math.floor(clock[2] / 1000)
  ttl_start = now + 1
end

local function now_in_microseconds()
  return clock[1] * 1000000 + clock[2]
end

-- Returns whether a client got the message. A user without rights to channels can still write. The nodes then poll.
local function notify(channel, message)
  local reply = redis.pcall(publish_command, channel, message)
  if type(reply) == 'table' then publish_error = reply.err end
  return type(reply) == 'number' and reply > 0
end

-- At maxmemory, Redis refuses a script only if its first write needs memory. This write needs none, and changes
-- nothing. It does for scripts what the flag allow-oom does for functions, and Redis 6 understands it too.
local function allow_oom(nodes)
  redis.call('HDEL', nodes, '')
end

-- Lua itself keeps only 14 digits of a number, and writes 10^15 as 1e+15.
local function decimal(number)
  return string.format('%.0f', number)
end

---- The expiry of keys

-- Adds a millisecond, because PEXPIRE counts from a time that is rounded down.
local function expire(key, ms)
  redis.call('PEXPIRE', key, decimal(ms + 1))
end

local function expire_no_earlier(key, ms)
  if redis.call('PTTL', key) < ms then expire(key, ms) end
end

-- Keeps a key of the roster for about four TTLs. A recent renewal is enough, so that only a few of many nodes write.
-- `ms_left` is the key's PTTL, if the caller has read it.
local function renew(key, ttl, ms_left)
  if not ms_left then ms_left = redis.call('PTTL', key) end
  if ms_left < 3.9 * ttl then expire(key, 4 * ttl) end
end

---- Records and tombstones

-- Compares sequence numbers as decimal text: a double cannot hold all of them exactly.
local function is_newer(seq, other_seq)
  if #seq ~= #other_seq then return #seq > #other_seq end
  return seq > other_seq
end

local function live_entry(seq, id)
  return seq .. ' ' .. id
end

-- Returns the seq and the id.
local function split_live_entry(entry)
  return string.match(entry, '^(%d+) (.*)$')
end

local function node_field(id)
  return 'node:' .. id
end

-- `stored` is the value of a node's field in `nodes`.
local function seq_of(stored)
  return string.match(stored, '^%d+')
end

-- Returns the value of the node's field if it has this seq; otherwise nil.
local function read_stored(nodes, seq, id)
  local stored = redis.call('HGET', nodes, node_field(id))
  if stored and seq_of(stored) == seq then return stored end
  return nil
end

-- Returns the time at which a record expires; nil if there is none, or if it has expired.
local function alive_until(live, nodes, seq, id)
  local expires_at = redis.call('ZSCORE', live, live_entry(seq, id))
  if not expires_at or tonumber(expires_at) <= now then return nil end

  -- The server may have evicted one of the two keys.
  if not read_stored(nodes, seq, id) then return nil end
  return tonumber(expires_at)
end

-- Returns the seq with which the node has withdrawn; nil if it has no tombstone, or if that has expired.
local function read_tombstone(tombstones, id)
  local tombstone = redis.call('HGET', tombstones, id)
  if not tombstone then return nil end

  local seq, expires_at = string.match(tombstone, '^(%d+) (%d+)$')
  if tonumber(expires_at) <= now then return nil end
  return seq
end

---- The roster's version, and the log

-- A version is the server's time of the change in microseconds, or the last version plus one if that is higher. So no
-- version repeats after the server has lost its data or restored a snapshot.
local function version_after(old_version)
  return decimal(math.max(tonumber(old_version or '0') + 1, now_in_microseconds()))
end

local function log_change(log, version, change, id)
  redis.call('ZADD', log, version, version .. ' ' .. change .. id)
end

-- Keeps the newest entries. With a longer log, the complete roster would be the shorter answer.
local function shorten_log(log, live)
  local length = redis.call('ZCARD', live) + SPARE_LOG_ENTRIES
  redis.call('ZREMRANGEBYRANK', log, '0', decimal(-length - 1))
end

-- Nodes have gone: sets a new version, and notifies the leader. `set_expiry` is called with a key that may be new.
local function log_departures(live, nodes, log, change, ids, set_expiry)
  local old_version = redis.call('HGET', nodes, 'version')
  if not old_version then redis.call('DEL', log) end -- it belongs to a roster that was lost

  local version = version_after(old_version)
  redis.call('HSET', nodes, 'version', version)
  if not old_version then set_expiry(nodes) end

  for _, id in ipairs(ids) do
    log_change(log, version, change, id)
  end
  set_expiry(log)
  shorten_log(log, live)

  notify(live, version)
end

---- The leader lease

-- Takes, keeps or gives up the lease. Returns 1 if `id` leads and 0 if not, and the milliseconds left of the lease.
-- `lease` is {leader, expires at}, if the caller has read that.
local function update_lease(nodes, register, id, ttl, wants_to_lead, lease)
  if not lease then lease = redis.call('HMGET', nodes, 'leader', 'lease') end
  local expires_at = tonumber(lease[2] or '0')
  local is_vacant = expires_at <= now
  local is_own = lease[1] == id and not is_vacant

  if wants_to_lead and (is_own or is_vacant) then
    redis.call('HSET', nodes, 'leader', id, 'lease', decimal(ttl_start + ttl))
    return 1, ttl
  end

  if is_own then
    redis.call('HDEL', nodes, 'leader', 'lease')
    notify(register, '') -- the empty message tells the other nodes that the lease is free
    return 0, 0
  end

  if is_vacant then return 0, 0 end
  return 0, math.max(expires_at - ttl_start, 1) -- 0 would mean that nobody leads
end

-- The reply of announce and keep_alive. `known` (the node has a record) and `leads` are 1 or 0.
local function keep_alive_reply(known, leads, lease_left, register)
  local token = redis.call('HGET', register, 'token') or 0
  return {known, leads, decimal(lease_left), token, publish_error}
end

---- The register

-- Returns {1, token} if it was written; else {0, token, state}, or {0} if the register is empty.
local function compare_and_set(register, state, expected_token, write_id)
  local fields = redis.call('HMGET', register, 'token', 'keep')
  local token = fields[1] or ''
  local keep = fields[2] or REGISTER_KEEP_MS

  -- The register may hold this write already: its answer was lost, or it was quiet until the replicas had it.
  local is_written = string.match(token, '%.(.*)$') == write_id
  if not is_written then
    if token ~= expected_token then
      if token == '' then return {0} end
      return {0, token, redis.call('HGET', register, 'state') or 0}
    end

    local count = tonumber(string.match(token, '^%d+') or '0')
    token = decimal(count + 1) .. '.' .. write_id
    redis.call('HSET', register, 'state', state, 'token', token)
  end

  expire(register, tonumber(keep))
  return {1, token}
end

-- The field of a page in the hash `pages`.
local function page_field(index, group)
  return index .. ' ' .. group
end

---- A RedisStore

-- Clients that wait for a key subscribe to "<store>:<key>".
local function notify_of_key(store, key)
  notify(store .. ':' .. key, key)
end
