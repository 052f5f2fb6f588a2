// Move an amount from alice to bob exactly once, with node-redis, even if daemons fail. See docs/using/languages.md.
//
//     node transfer.js ID AMOUNT redis://HOST:PORT...
//
// Exit codes: 0 if the transfer with this ID has been applied, 1 if alice has too little, and 2 after an error. The
// outcome may then be unknown, so run it again with the same ID.

const { setTimeout: sleep } = require("node:timers/promises");
const { createClient, ErrorReply, WatchError } = require("redis");

const ATTEMPT_MS = 10_000; // longer than a daemon waits for a leader
const DEADLINE_MS = 120_000;
const MARKER_TTL_S = 86_400; // must outlast all retries of an ID
const TRANSIENT = /^(TRYAGAIN|BUSY|CLUSTERDOWN|LOADING|ERR outcome unknown)/;

// Return whether alice could pay. The marker commits with the balances, so a retry sees whether an earlier attempt
// was applied. WATCH aborts an earlier attempt that is still in flight.
async function transfer(client, id, amount) {
  const marker = `transfer:${id}`;
  const keys = [marker, "alice", "bob"];
  await client.watch(keys);
  const [applied, alice, bob] = await client.mGet(keys);
  if (applied !== null) return true;
  if (BigInt(alice ?? 0) < amount) return false;
  await client
    .multi()
    .set("alice", String(BigInt(alice ?? 0) - amount))
    .set("bob", String(BigInt(bob ?? 0) + amount))
    .setEx(marker, MARKER_TTL_S, "applied")
    .exec();
  return true;
}

// Call `work` with a connection to each daemon in turn, until it succeeds. `work` must be idempotent.
async function withFailover(urls, work) {
  const deadline = Date.now() + DEADLINE_MS;
  for (let attempt = 0; ; attempt++) {
    const url = urls[attempt % urls.length];
    const client = createClient({ url, socket: { reconnectStrategy: () => new Error("can't connect") } });
    let failure; // of the connection
    const close = (cause) => {
      failure ??= cause;
      if (client.isOpen) client.disconnect(); // rejects the pending commands
    };
    client.on("error", close); // an automatic reconnect would silently drop the WATCH
    const timer = setTimeout(close, ATTEMPT_MS, new Error("timed out"));
    try {
      await client.connect();
      return await work(client);
    } catch (thrown) {
      const error = failure ?? thrown;
      const canRetry =
        error instanceof ErrorReply ? TRANSIENT.test(error.message) : error instanceof WatchError || error === failure;
      if (!canRetry || Date.now() > deadline) throw error;
      console.error(`${new URL(url).host}: ${error.message}; retrying`);
    } finally {
      clearTimeout(timer);
      close();
    }
    await sleep(Math.random() * 200);
  }
}

async function main(id, amount, ...urls) {
  if (urls.length === 0 || !/^[1-9]\d*$/.test(amount)) {
    throw new Error("usage: node transfer.js ID AMOUNT redis://HOST:PORT...");
  }
  const paid = await withFailover(urls, (client) => transfer(client, id, BigInt(amount)));
  console.log(paid ? "transferred" : "insufficient funds");
  process.exitCode = paid ? 0 : 1;
}

main(...process.argv.slice(2)).catch((error) => {
  console.error(error.message);
  process.exitCode = 2;
});
