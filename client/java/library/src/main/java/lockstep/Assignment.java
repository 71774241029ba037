package lockstep;

import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Collectors;

/** The owners of a pool's partitions at one time, from {@link PartitionWatch#next}. It is immutable. */
public final class Assignment {
    private final int count;
    private final Map<Integer, Holder> owners = new HashMap<>();

    Assignment(List<Member> members, Collection<Holder> slots) {
        count = Member.poolCount(members);
        Set<String> sessions = members.stream().filter(member -> member.count() == count).map(Member::session)
            .collect(Collectors.toSet());
        for (Holder holder : slots) {
            if (sessions.contains(holder.session())) {
                owners.put(holder.slot(), holder);
            }
        }
    }

    /**
     * Returns the number of partitions.
     *
     * @return the count of the earliest worker, or 0 without workers
     */
    public int count() {
        return count;
    }

    /**
     * Returns the owner of a partition. Its {@link Holder#value()} is the worker's address.
     *
     * @param index the partition's number, from 0
     * @return nothing if the partition is unowned or does not exist
     */
    public Optional<Holder> owner(int index) {
        return Optional.ofNullable(owners.get(index));
    }

    /**
     * Returns the owner of a {@linkplain LockstepClient#partitionOf key's partition}.
     *
     * @param key for example, a customer's id
     * @return nothing if the partition is unowned, or there are no workers
     * @throws IllegalArgumentException if the key has an unpaired surrogate
     */
    public Optional<Holder> ownerOf(String key) {
        return count == 0 ? Optional.empty() : owner(LockstepClient.partitionOf(key, count));
    }
}
