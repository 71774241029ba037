package lockstep;

import java.util.List;

/**
 * The state of a lock, from {@link LockstepClient#get}.
 *
 * @param holders the first 128 holders, in grant order. Empty if the lock is free
 * @param holderCount the number of all holders
 * @param waiterCount the number of waiters
 */
public record LockInfo(List<Holder> holders, int holderCount, int waiterCount) {
    static LockInfo parse(Reply lock) {
        return new LockInfo(lock.objects("holders").stream().map(Holder::parse).toList(),
            (int) lock.number("holders_total"), (int) lock.number("waiters_total"));
    }
}
