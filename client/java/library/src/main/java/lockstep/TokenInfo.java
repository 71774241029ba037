package lockstep;

/**
 * The state of a token, from {@link LockstepClient#check}.
 *
 * @param isCurrent whether a current hold has the token
 * @param latestToken the highest token of a current hold, or 0
 * @param fenceFloor if the lock is free, all past tokens are at most this, and all future ones are greater. Otherwise 0
 */
public record TokenInfo(boolean isCurrent, long latestToken, long fenceFloor) {}
