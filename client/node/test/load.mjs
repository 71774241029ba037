// Callers that acquire and release their own locks in a loop.

/** `sessions` has the ids of the sessions that got grants. `stop` rejects if a call has failed. */
export function startLoad(t, client, name, count, work = () => {}) {
  const sessions = new Set();
  let isStopped = false;
  const repeat = async (_, index) => {
    while (!isStopped) {
      await client.withLock(`${name}/${index}`, (lock) => {
        sessions.add(lock.session);
        return work(lock);
      });
    }
  };
  const callers = Promise.all(Array.from({ length: count }, repeat));
  callers.catch(() => {});
  const stop = () => {
    isStopped = true;
    return callers;
  };
  t.after(() => void stop());
  return { sessions, stop };
}
