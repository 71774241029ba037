package lockstep;

/** Describes a worker, from {@link LockstepClient#partitions}. It is immutable, and holds nothing. */
public final class PartitionRequest {
    static final String MEMBERS = "/members";
    static final String SLOTS = "/partitions";

    final LockstepClient client;
    final String name;
    final int count;
    final LockRequest slot;

    PartitionRequest(LockstepClient client, String name, int count, String address) {
        this.client = client;
        this.name = Arguments.groupName(name);
        this.count = Arguments.partitionCount(count);
        this.slot = client.semaphore(name + SLOTS, count).withValue(address);
    }

    /**
     * Publishes an address with each partition, for {@linkplain LockstepClient#observePartitions routing}.
     *
     * @param address up to 1,024 bytes of UTF-8
     * @return a new request
     * @throws IllegalArgumentException if the address is too long
     */
    public PartitionRequest withAddress(String address) {
        return new PartitionRequest(client, name, count, Arguments.text("the address", address, 0, 1024));
    }

    /**
     * Joins the group in the background, and runs the work on a new thread for each partition that this worker gets.
     *
     * @param work the work for one partition
     * @return the worker. Close it to leave
     * @throws IllegalStateException if the client is closed
     */
    public PartitionWorker run(PartitionWorker.Work work) {
        return client.start(new PartitionWorker(this, work));
    }
}
