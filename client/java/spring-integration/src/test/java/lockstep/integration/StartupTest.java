package lockstep.integration;

import static org.assertj.core.api.Assertions.assertThat;

import java.nio.file.Path;
import java.util.concurrent.TimeUnit;
import lockstep.UnavailableException;
import lockstep.support.Cluster;
import lockstep.support.Replicas;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;

/** The call that the README's beans make at startup. */
class StartupTest {
    /** Lets a process run for a tenth of the time. Unlike a cgroup, this needs no root. */
    private static final String THROTTLE = "while kill -STOP $0; do sleep 0.09; kill -CONT $0; sleep 0.01; done";

    /** An application whose first use of the registry has a short timeout. */
    public static class Application {
        public static void main(String[] args) throws Exception {
            var context = new AnnotationConfigApplicationContext(Class.forName("Locking"));
            System.out.println("ready");
            try {
                var lock = context.getBean(LockstepLockRegistry.class).obtain("stock");
                System.out.println("result: " + lock.tryLock(1, TimeUnit.SECONDS));
            } catch (UnavailableException outage) {
                System.out.println("result: " + outage);
            }
            Thread.sleep(5_000);
        }
    }

    @TempDir
    Path directory;

    @Test
    void firstTimedLockSucceedsOnAFractionOfACore() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            Process application = replicas.launch(Application.class);
            Process throttle = new ProcessBuilder("sh", "-c", THROTTLE, Long.toString(application.pid())).start();
            try {
                assertThat(replicas.await("result: ", 1).text()).isEqualTo("result: true");
            } finally {
                throttle.destroyForcibly().waitFor();
            }
        }
    }

    @Test
    void startupRevealsBadCredentialsButOutlastsAnOutage() throws Exception {
        try (var cluster = new Cluster(directory); var replicas = new Replicas(cluster, directory)) {
            replicas.checkStartup(Application.class);
        }
    }
}
