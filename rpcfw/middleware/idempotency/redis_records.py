"""The format of idempotency records in Redis, and the Lua scripts that change them. This module does no I/O.

A record is a hash with `format`, `owner` (a token for one attempt), `lease` (its expiry, in milliseconds of Redis's
clock) and, when the call has ended, `outcome`. Every script is safe to repeat, and to run after its sender timed out.
"""

# KEYS[1] is a hash whose `since` is the time since which no record can have been lost. Its `state` combines Redis's run
# ID, replication ID and eviction count. A restart, a failover or an eviction changes one of those values, and a flush
# deletes the hash. In each case, `complete_since` resets `since` to the current time.
_EPOCH = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function info(section, name)
    local text = redis.pcall('INFO', section)
    if text.err then error('the INFO command is required; grant access with: ACL SETUSER NAME +info', 0) end
    return string.match(text, '%s' .. name .. ':(%S+)') or ''
end
local function complete_since()
    local state = info('server', 'run_id') .. info('replication', 'master_replid') .. info('stats', 'evicted_keys')
    if redis.call('HGET', KEYS[1], 'state') ~= state then redis.call('HSET', KEYS[1], 'state', state, 'since', now) end
    return tonumber(redis.call('HGET', KEYS[1], 'since'))
end
"""
# Returns that time, and the eviction policy if Redis has a memory limit.
CHECK = f"""{_EPOCH}
return {{complete_since(), info('memory', 'maxmemory') ~= '0' and info('memory', 'maxmemory_policy')}}
"""
# The start of each script below. It reads the record, and returns early if this attempt must not change it.
_RECORD = f"""{_EPOCH}
local key, token, lease_ms, keep_ms = KEYS[2], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local format, owner, lease, outcome, released =
    unpack(redis.call('HMGET', key, 'format', 'owner', 'lease', 'outcome', 'released:' .. token))
local function write(ttl_ms, ...)
    redis.call('HSET', key, 'format', 1, ...)
    if ttl_ms then redis.call('PEXPIRE', key, ttl_ms) end
end
local function reserve() write(lease_ms + keep_ms, 'owner', token, 'lease', now + lease_ms) end
if format and format ~= '1' then return {{'newer', format}} end
if outcome then return {{'ended', outcome}} end
if released then return end
"""
# Reserves the key. `age_ms` is how long ago the first attempt of a retry may have arrived, and `seen_at` is when the
# sender last saw the call running. If a record from that time could be gone, the result is 'lost'.
BEGIN = f"""{_RECORD}
if owner and owner ~= token then return {{tonumber(lease) > now and 'running' or 'abandoned', now}} end
local age_ms, seen_at = tonumber(ARGV[4]), tonumber(ARGV[5])
if not owner and (age_ms or seen_at) then
    local earliest = math.min(now - (age_ms or 0), seen_at or now)
    if earliest <= math.max(complete_since(), now - keep_ms) then return {{'lost', now}} end
end
reserve()
return {{'reserved', now}}
"""
# RENEW and FINISH also restore a record that Redis has lost.
RENEW = _RECORD + "if not owner or owner == token then reserve() end"
FINISH = _RECORD + "if not owner or owner == token then write(keep_ms, 'outcome', ARGV[4]) end"
# Frees the key, and marks the token as released, so that a delayed BEGIN or RENEW cannot reserve the key again.
# `not format and keep_ms` sets an expiry only if this script creates the record. An existing record keeps its expiry.
RELEASE = f"""{_RECORD}
if owner == token then redis.call('HDEL', key, 'owner', 'lease') end
write(not format and keep_ms, 'released:' .. token, 1)
"""
