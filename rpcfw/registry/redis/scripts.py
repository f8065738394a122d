"""The Redis key layout, and the Lua scripts that read and update it atomically.

- `prefix:entries:service` is a hash that maps each address to `owner json`.
- `prefix:expiries:service` is a sorted set of addresses, scored by lease expiry.
- `prefix:services` is a sorted set of services, scored by their latest lease expiry.
- `prefix:epoch` changes when Redis loses all data, so that watchers can distinguish lost registrations from removed
  ones.

All times come from the server's TIME command, in milliseconds, so client clocks do not matter. Keys expire along with
their content. Redis expiry notifications are unreliable, so watchers use the expiry times to schedule their next read.
"""

_NOW = """
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local function whole(number) return string.format('%.0f', number) end
"""
"""Defines `now` in milliseconds, and `whole()`, which formats a number as an integer without an exponent."""

# KEYS[1] to KEYS[4] are the `entries`, `expiries`, `services` and `epoch` keys. ARGV[2] is the owner, which is the
# random ID of the writing process, and ARGV[3] is the service. `last` is the latest lease expiry of this service, and
# `latest` is that of all services. A new epoch consists of the owner and the time, which makes it unique.
_SETTLE = """
local function settle()
  local last = redis.call('ZREVRANGE', KEYS[2], 0, 0, 'WITHSCORES')[2]
  redis.call('ZREMRANGEBYSCORE', KEYS[3], '-inf', whole(now))
  if last then
    redis.call('PEXPIREAT', KEYS[1], whole(last + 1000))
    redis.call('PEXPIREAT', KEYS[2], whole(last + 1000))
    redis.call('ZADD', KEYS[3], whole(last), ARGV[3])
  else
    redis.call('ZREM', KEYS[3], ARGV[3])
  end
  local latest = redis.call('ZREVRANGE', KEYS[3], 0, 0, 'WITHSCORES')[2]
  if latest then
    redis.call('PEXPIREAT', KEYS[3], whole(latest + 1000))
    redis.call('SET', KEYS[4], ARGV[2] .. whole(now), 'NX')
    redis.call('PEXPIREAT', KEYS[4], whole(latest + 1000))
  end
end
"""
"""Defines `settle()`, which updates the list of services after a change, and creates the epoch if it is missing.

It also makes each key expire 1000 ms after its last lease, so that nothing is left behind if all servers crash.
"""

_PUBLISH = """
local function tell()
  local told = redis.pcall('PUBLISH', ARGV[4], ARGV[3])
  if type(told) == 'table' and told.err then return told.err end
  return 'OK'
end
"""
"""Defines `tell()`, which publishes the service's name. A failure does not abort the script, as watchers also poll."""

# Each write also deletes expired entries, but at most 100, because Redis serves no other client while a script runs.
PUT = f"""{_NOW}{_SETTLE}{_PUBLISH}
local address, owner, value = ARGV[1], ARGV[2], ARGV[2] .. ' ' .. ARGV[5]
local before = redis.call('HGET', KEYS[1], address)
local score = redis.call('ZSCORE', KEYS[2], address)
local alive = before and score and tonumber(score) > now
if ARGV[7] == 'renew' and alive and string.sub(before, 1, #owner + 1) ~= owner .. ' ' then return false end
for _, gone in ipairs(redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', whole(now), 'LIMIT', 0, 100)) do
  redis.call('HDEL', KEYS[1], gone)
  redis.call('ZREM', KEYS[2], gone)
end
redis.call('HSET', KEYS[1], address, value)
redis.call('ZADD', KEYS[2], whole(now + ARGV[6]), address)
settle()
if not alive or before ~= value then return tell() end
return false
"""
"""KEYS: see `keys_of`. ARGV: address, owner, service, channel, json, lease in ms, ``put`` or ``renew``.

Returns OK if a change was published, the error message if publishing failed, or nil if nothing changed. A renewal
recreates a missing entry, but does not overwrite another process's entry.
"""

REMOVE = f"""{_NOW}{_SETTLE}{_PUBLISH}
local address, owner = ARGV[1], ARGV[2]
local before = redis.call('HGET', KEYS[1], address)
if not before or string.sub(before, 1, #owner + 1) ~= owner .. ' ' then return false end
redis.call('HDEL', KEYS[1], address)
redis.call('ZREM', KEYS[2], address)
settle()
return tell()
"""
"""KEYS: see `keys_of`. ARGV: address, owner, service, channel.

The entry is only removed if it belongs to the owner. The return value is the same as for `PUT`.
"""

READ = f"""{_NOW}
local found = {{redis.call('GET', KEYS[4]) or ''}}
local rows = redis.call('ZRANGEBYSCORE', KEYS[2], '(' .. whole(now), '+inf', 'WITHSCORES', 'LIMIT', 0, ARGV[1])
for i = 1, #rows, 2 do
  if redis.call('HSTRLEN', KEYS[1], rows[i]) <= tonumber(ARGV[2]) then
    local value = redis.call('HGET', KEYS[1], rows[i])
    if value then
      found[#found + 1] = rows[i]
      found[#found + 1] = value
      found[#found + 1] = whole(rows[i + 1] - now)
    end
  end
end
return cmsgpack.pack(found)
"""
"""Reads a service's entries. KEYS: see `keys_of`. ARGV: maximum number of entries, maximum entry size in bytes.

Returns the epoch, followed by the address, value and remaining lease time in milliseconds of each entry. They are
packed into one string, because redis-py parses the elements of a reply in Python.
"""

SERVICES = f"""{_NOW}
return redis.call('ZRANGEBYSCORE', KEYS[1], '(' .. whole(now), '+inf', 'LIMIT', 0, ARGV[1])
"""
"""KEYS: `services_of`. ARGV: maximum number of services."""


def keys_of(prefix: str, service: str) -> tuple[str, str, str, str]:
    """Return the four Redis keys used for a service: `entries`, `expiries`, `services` and `epoch`."""
    entries, expiries = f"{prefix}:entries:{service}", f"{prefix}:expiries:{service}"
    return entries, expiries, services_of(prefix), f"{prefix}:epoch"


def services_of(prefix: str) -> str:
    """Return the Redis key of the sorted set that lists all services."""
    return f"{prefix}:services"


def channel_of(prefix: str) -> str:
    """Return the channel on which the names of changed services are published."""
    return f"{prefix}:changes"
