package lockstep;

import static java.time.Duration.ofSeconds;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.Map;
import lockstep.testing.FakeServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Failures of the code that the application supplies: its version of Gson, and its logging framework. */
@Timeout(60)
class DependenciesTest {
    private static final String NAME = "/ls/test/job";

    @AfterEach
    void restoreClock() {
        Validity.wallClock = System::currentTimeMillis;
    }

    @Test
    void errorThatEndsTheRenewalsIsTheCauseOfTheLoss() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().ttl(ofSeconds(3)).build()) {
            Hold hold = client.lock(NAME).acquire();
            failInSession("keepAlive");
            String message = hold.lost().toCompletableFuture().get().getMessage();
            assertTrue(message.contains("NoSuchMethodError: simulated"), message);
        }
    }

    @Test
    void missingMethodFailsTheAcquireThatOpensASession() throws Exception {
        try (var server = FakeServer.start(); var client = server.clientBuilder().build()) {
            failInSession("open");
            assertThrows(NoSuchMethodError.class, () -> client.lock(NAME).acquire(ofSeconds(5)));
        }
    }

    @Test
    void failingLoggerChangesNoResult() throws Exception {
        Scenario.run(System.getProperty("java.home"), Map.of(), "logger");
    }

    /** Makes the requests of one method of {@link Session} fail. Each of them reads the wall clock. */
    private static void failInSession(String method) {
        Validity.wallClock = () -> {
            for (StackTraceElement frame : Thread.currentThread().getStackTrace()) {
                if (frame.getClassName().equals(Session.class.getName()) && frame.getMethodName().equals(method)) {
                    throw new NoSuchMethodError("simulated");
                }
            }
            return System.currentTimeMillis();
        };
    }
}
