# A session of redis-rb. Arguments: port, user, secret. It prints what test_redis_languages.py expects.
require "json"
require "redis"

port, username, password = ARGV
address = { host: "127.0.0.1", port: port.to_i, timeout: 60 }

refusal = begin
  Redis.new(**address).get("ruby/0")
rescue Redis::CommandError => error
  error.message
end

client = Redis.new(**address, username: username, password: password, id: "session")
client.pipelined { |pipeline| 300.times { |number| pipeline.set("ruby/#{number}", number) } }
cursor, keys, pages = "0", [], 0
loop do
  cursor, page = client.scan(cursor, match: "ruby/*", count: 10)
  keys += page
  pages += 1
  break if cursor == "0"
end
multi = client.multi do |transaction|
  transaction.incrby("ruby/1", 10)
  transaction.incrby("ruby/2", 10)
end
script = client.eval("return redis.call('incrby', KEYS[1], ARGV[1])", keys: ["ruby/1"], argv: [5])
puts JSON.generate(
  version: Redis::VERSION, refusal: refusal, user: client.call("acl", "whoami"),
  name: client.call("client", "info")[/ name=(\S*)/, 1], keys: keys, pages: pages, multi: multi, script: script
)
