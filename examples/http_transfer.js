// Move an amount from alice to bob exactly once, with plain fetch, even if gateways fail. See docs/using/http.md.
//
//     node http_transfer.js ID AMOUNT http://HOST:PORT...
//
// Exit codes: 0 if the transfer with this ID has been applied, 1 if alice has too little, and 2 after an error. The
// outcome may then be unknown, so run it again with the same ID. RAFTKV_USER and RAFTKV_PASSWORD log in.

const { setTimeout: sleep } = require("node:timers/promises");

const ATTEMPT_MS = 30_000; // longer than a gateway waits for a leader
const DEADLINE_MS = 120_000;
const MARKER_TTL = "1d"; // must outlast all retries of an ID
const { RAFTKV_USER: user, RAFTKV_PASSWORD: secret } = process.env;
const headers = user ? { Authorization: `Basic ${btoa(`${user}:${secret}`)}` } : {};

class Refused extends Error {}

async function txn(gateway, request) {
  const options = { method: "POST", headers, body: JSON.stringify(request), signal: AbortSignal.timeout(ATTEMPT_MS) };
  const response = await fetch(`${gateway}/v1/txn`, options);
  const reply = await response.json();
  if (response.ok) return reply.results;
  const mayRetry = response.status >= 500 || ["condition_failed", "conflict", "too_slow"].includes(reply.code);
  throw mayRetry ? new Error(reply.detail) : new Refused(reply.detail);
}

// Return whether alice could pay. The marker commits with the balances, so at most one attempt applies.
async function transfer(gateway, id, amount) {
  const marker = `transfer:${id}`;
  const [applied, alice] = await txn(gateway, { operations: [marker, "alice"].map((key) => ({ op: "get", key })) });
  if (applied.item) return true;
  if (Number(alice.item?.value ?? 0) < amount) return false;
  await txn(gateway, {
    conditions: [
      { key: marker, exists: false },
      { key: "alice", version: alice.item.version },
    ],
    operations: [
      { op: "incr", key: "alice", by: -amount },
      { op: "incr", key: "bob", by: amount },
      { op: "put", key: marker, value: "applied", ttl: MARKER_TTL },
    ],
  });
  return true;
}

async function main([id, amount, ...gateways]) {
  if (!/^[1-9]\d{0,14}$/.test(amount) || !gateways.length) throw new Error("usage: http_transfer.js ID AMOUNT URL...");
  const deadline = Date.now() + DEADLINE_MS;
  for (let attempt = 0; ; attempt++) {
    const gateway = gateways[attempt % gateways.length];
    try {
      return await transfer(gateway, id, Number(amount));
    } catch (error) {
      if (error instanceof Refused || Date.now() > deadline) throw error;
      console.error(`${gateway}: ${error.message}; retrying`);
      await sleep(200);
    }
  }
}

main(process.argv.slice(2)).then(
  (hasPaid) => {
    console.log(hasPaid ? "transferred" : "alice has too little");
    process.exitCode = hasPaid ? 0 : 1;
  },
  (error) => {
    console.error(error.message);
    process.exitCode = 2;
  },
);
