// A session of node-redis. Arguments: port, user, secret. It prints what test_redis_languages.py expects.
const { createClient } = require("redis");

const [port, username, password] = process.argv.slice(2);
const socket = { host: "127.0.0.1", port: Number(port), reconnectStrategy: () => new Error("disconnected") };

async function main() {
  const stranger = createClient({ socket });
  await stranger.connect();
  const refusal = await stranger.get("node/0").catch((error) => error.message);
  await stranger.disconnect();

  const client = createClient({ socket, username, password, name: "session" });
  await client.connect();
  await Promise.all(Array.from({ length: 300 }, (_, number) => client.set(`node/${number}`, number)));
  const keys = [];
  let [cursor, pages] = [0, 0];
  do {
    const page = await client.scan(cursor, { MATCH: "node/*", COUNT: 10 });
    keys.push(...page.keys);
    [cursor, pages] = [page.cursor, pages + 1];
  } while (cursor !== 0);
  const multi = await client.multi().incrBy("node/1", 10).incrBy("node/2", 10).exec();
  const script = await client.eval("return redis.call('incrby', KEYS[1], ARGV[1])", { keys: ["node/1"], arguments: ["5"] });
  const { name } = await client.clientInfo();
  const user = await client.aclWhoAmI();
  await client.quit();
  const { version } = require("redis/package.json");
  console.log(JSON.stringify({ version, refusal, user, name, keys, pages, multi, script }));
}

main();
