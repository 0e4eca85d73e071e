-- Let messages of another program's stream wait for their retry beside one of reliamq's.  This may be repeated.
-- KEYS: the times of that stream's late retries, their messages; fetch.lua brings them into the stream.
-- ARGV: for each message: a name for it, the milliseconds until it is due, how many fields and values follow, these.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local place = 1
while place <= #ARGV do
  local last = place + 2 + ARGV[place + 2]
  redis.call('HSET', KEYS[2], ARGV[place], cmsgpack.pack({unpack(ARGV, place + 3, last)}))
  redis.call('ZADD', KEYS[1], now + ARGV[place + 1], ARGV[place])
  place = last + 1
end
return 1
