package lockstep.integration;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.locks.Lock;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;

/** A Spring Boot application with the README's beans. It counts in the file "counter", once the file "start" exists. */
@EnableAutoConfiguration
public class Replica {
    static final int THREADS = 2;
    static final int INCREMENTS_PER_THREAD = 50;
    private static final int HANG_AT = 60;
    private static final Path COUNTER = Path.of("counter");

    public static void main(String[] args) throws Exception {
        var context = new SpringApplication(Replica.class, Class.forName("Locking"), Class.forName("Leadership")).run();
        var registry = context.getBean(LockstepLockRegistry.class);
        Class.forName("Stock").getMethod("update", LockstepLockRegistry.class).invoke(null, registry);
        System.out.println("ready");
        while (!Files.exists(Path.of("start"))) {
            Thread.sleep(50);
        }
        for (int index = 0; index < THREADS; index++) {
            new Thread(() -> count(registry)).start();
        }
    }

    private static void count(LockstepLockRegistry registry) {
        Lock lock = registry.obtain("counter");
        for (int index = 0; index < INCREMENTS_PER_THREAD; index++) {
            lock.lock();
            try {
                // The nested unlock between the read and the write must not release.
                int value = registry.executeLocked("counter", () -> Integer.parseInt(Files.readString(COUNTER)));
                if (value >= HANG_AT && Files.deleteIfExists(Path.of("hang"))) {
                    System.out.println("hanging");
                    Thread.sleep(60_000);
                }
                Thread.sleep(2);
                Files.writeString(COUNTER, Integer.toString(value + 1));
                System.out.println("counted " + value + " " + registry.hold("counter").fence());
            } catch (IOException | InterruptedException error) {
                throw new AssertionError(error);
            } finally {
                lock.unlock();
            }
        }
        System.out.println("done");
    }
}
