package lockstep;

import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A worker, as its hold of {@code NAME/members} describes it. Every library must apply the same rules. */
record Member(String session, int count, String id, boolean isLeaving) {
    private static final Pattern COUNT = Pattern.compile("count=([1-9][0-9]{0,2}|1000)");
    /** A session has the form {@code CELL:ID}, and the holders of a lock share their cell. */
    private static final Comparator<Holder> ORDER = Comparator.comparingLong(Holder::token)
        .thenComparingLong(holder -> Long.parseLong(holder.session().split(":")[1]))
        .thenComparingLong(Holder::requestId);

    /** Returns the holders that are workers, earliest first. */
    static List<Member> list(Collection<Holder> holders) {
        return holders.stream().sorted(ORDER).flatMap(Member::parse).toList();
    }

    /** Returns the number of partitions that a session's worker should own. It is 0 unless the worker is active. */
    static int quota(List<Member> members, String session) {
        int count = poolCount(members);
        List<String> active = activeSessions(members);
        int rank = active.indexOf(session);
        if (rank < 0) {
            return 0;
        }
        return count / active.size() + (rank < count % active.size() ? 1 : 0);
    }

    static int poolCount(List<Member> members) {
        return members.isEmpty() ? 0 : members.get(0).count;
    }

    private static List<String> activeSessions(List<Member> members) {
        List<String> active = new ArrayList<>();
        Set<String> ids = new HashSet<>();
        for (Member member : members) {
            if (member.count != poolCount(members)) {
                break;
            }
            boolean isDuplicate = !member.id.isEmpty() && !ids.add(member.id);
            if (!isDuplicate && !member.isLeaving) {
                active.add(member.session);
            }
        }
        return active;
    }

    private static Stream<Member> parse(Holder holder) {
        List<String> words = List.of(holder.value().split(" ", -1));
        Matcher count = COUNT.matcher(words.get(0));
        if (!count.matches()) {
            return Stream.empty();
        }
        String id = words.stream().filter(word -> word.startsWith("id=")).findFirst()
            .map(word -> word.substring("id=".length())).orElse("");
        return Stream.of(new Member(holder.session(), Integer.parseInt(count.group(1)), id, words.contains("leaving")));
    }
}
