package lockstep;

import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;

/** A client's sessions. An acquire finds its session without a mutex, unless it must open one. */
final class Sessions {
    private final LockstepClient client;
    private final Mutex mutex = new Mutex();
    /** Oldest first. Written under the mutex. */
    private final Map<String, List<Session>> byNamespace = new ConcurrentHashMap<>();

    Sessions(LockstepClient client) {
        this.client = client;
    }

    /** Once the client is closed, no session joins this list. */
    List<Session> all() {
        return mutex.get(() -> byNamespace.values().stream().flatMap(List::stream).toList());
    }

    List<Session> in(String namespace) {
        return byNamespace.getOrDefault(namespace, List.of());
    }

    /** Starts an acquire. */
    Claim claim(LockRequest request) {
        String namespace = LockstepClient.namespaceOf(request.name());
        Claim claim = claimInExisting(namespace, request);
        return claim != null ? claim : mutex.get(() -> {
            client.checkOpen();
            Claim retried = claimInExisting(namespace, request);
            if (retried != null) {
                return retried;
            }
            var session = new Session(client, namespace, Session.Kind.REGULAR);
            Claim first = session.claim(request);
            start(session);
            return first;
        });
    }

    /** Opens a session in a name's namespace that no other acquire uses. */
    Session openPrivate(String name) {
        return mutex.get(() -> {
            client.checkOpen();
            return start(new Session(client, LockstepClient.namespaceOf(name), Session.Kind.PRIVATE));
        });
    }

    /** Returns null if the client is closed. */
    Session openExtra(String namespace) {
        return mutex.get(() -> client.isClosed() ? null : start(new Session(client, namespace, Session.Kind.EXTRA)));
    }

    void onEnd(Session session) {
        mutex.run(() -> {
            List<Session> remaining = byNamespace.get(session.namespace);
            remaining.remove(session);
            if (remaining.isEmpty()) {
                byNamespace.remove(session.namespace);
            }
        });
    }

    /** Returns null if no session has room. */
    private Claim claimInExisting(String namespace, LockRequest request) {
        for (Session session = choose(namespace); session != null; session = choose(namespace)) {
            Claim claim = session.claim(request);
            if (claim != null) {
                return claim;
            }
        }
        return null;
    }

    /** Prefers the oldest session with a free place, so that the others become idle after a peak, or else the shortest queue. */
    private Session choose(String namespace) {
        Session best = null;
        for (Session session : in(namespace)) {
            if (session.hasRoom()) {
                if (session.window.load() < Window.PLACES) {
                    return session;
                }
                if (best == null || session.window.load() < best.window.load()) {
                    best = session;
                }
            }
        }
        return best;
    }

    private Session start(Session session) {
        Background.POOL.execute(session);
        byNamespace.computeIfAbsent(session.namespace, absent -> new CopyOnWriteArrayList<>()).add(session);
        return session;
    }
}
