// Follows the key jobs/JOB/config, and works while it holds the lock jobs/JOB/lock.

const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3, EtcdLeaseInvalidError } = require("etcd3");

const [job, ...hosts] = process.argv.slice(2);
if (hosts.length === 0) {
  console.error("Usage: node worker.cjs JOB HOST:PORT...");
  process.exit(1);
}
const ttlSeconds = Number(process.env.LOCK_TTL ?? 30);
const lock = `jobs/${job}/lock`;
const client = new Etcd3({
  hosts,
  // Without deadlines and pings, the client would keep waiting for a machine that has vanished.
  defaultCallOptions: (call) => (call.isStream ? {} : { deadline: Date.now() + 5000 }),
  grpcOptions: { "grpc.keepalive_time_ms": 5000, "grpc.keepalive_timeout_ms": 5000 },
});
let lease;
let wake = () => {};

// The client resumes a watch at another node, but gives up one that the store has cancelled.
function watch() {
  const watcher = client.watch().prefix(`jobs/${job}/`).watcher();
  for (const event of ["connected", "put", "delete"]) watcher.on(event, () => wake());
  watcher.on("error", (error) => {
    console.error(error.message);
    setTimeout(watch, 500);
  });
}

// Returns the fencing number if the lock is ours. The client renews the lease.
async function tryLock() {
  if (!lease || lease.revoked()) lease = client.lease(ttlSeconds);
  const id = await lease.grant();
  await client.if(lock, "Create", "==", 0).then(client.put(lock).value("").lease(id)).commit();
  // The lease tells whose lock it is, even if the answer to an earlier attempt was lost.
  const [key] = (await client.get(lock).exec()).kvs;
  return key?.lease === id ? key.create_revision : null;
}

// Writes a result, unless the lock was lost. It may be repeated after an error.
async function work(config, fence) {
  const put = client.put(`results/${job}`).value(config);
  return (await client.if(lock, "Create", "==", fence).then(put).commit()).succeeded;
}

async function main() {
  let lastSeen = {};
  watch();
  for (;;) {
    // Listen before reading, so that no change falls between the two.
    const changed = new Promise((resolve) => (wake = resolve));
    try {
      const config = (await client.get(`jobs/${job}/config`).string()) ?? "";
      const fence = await tryLock();
      if (config !== lastSeen.config || fence !== lastSeen.fence) {
        const hasWorked = fence !== null && (await work(config, fence));
        console.log(hasWorked ? `${config}: holder ${fence}` : `${config}: waits`);
        lastSeen = { config, fence };
      }
      await changed;
    } catch (error) {
      console.error(error.message);
      if (error instanceof EtcdLeaseInvalidError) lease.release();
      await sleep(500);
    }
  }
}

main();
