/* Leader election of one partition: three replicas, min_insync_replicas = 2.
 *
 * Checked: every leader has every committed record, although replica 0 may lose data at each of
 * its starts, in any order of starts. docs/design/cluster/election.md states the rule.
 *
 * A record is the leader epoch that wrote it. The metadata is one consistent copy, and each step
 * is atomic. A log holds two records, and a run has four leaders.
 *
 * -DWITHOUT=<guard> removes a guard; each removal must give a counterexample.
 */

#define UNPROVEN 1 /* a start without a clean stop takes a member's proof away */
#define CATCH_UP 2 /* a replica is proven only when it has caught up with a leader */
#define MINIMUM  3 /* a member leaves only if M proven members remain */
#define ANSWERS  4 /* a comparison needs the logs of M members, or of all */
#define EPOCH    5 /* logs are ranked by their last epoch before their length */
#define FRESH    6 /* a comparison is void once the partition's record has changed */
#define DAMAGED  7 /* a repaired log leaves the in-sync set, and is copied again */
#define STAMP    8 /* a broker notes a stamp when it truncates an epoch that the leader lacks */
#define RESTAMP  9 /* a broker notes a stamp when it starts */
#define SUCCESSOR 10 /* a live leader hands over only to a proven member */
#ifndef WITHOUT
#define WITHOUT 0
#endif
#define ON(guard) (WITHOUT != guard)

#define M 2
#define EPOCHS 4
#define NONE 3
#define GAP 7

/* A log is one byte: the first record in the low three bits, the second above them. */
#define FIRST(l) ((l) & 7)
#define SECOND(l) ((l) >> 3)
#define LENGTH(l) ((FIRST(l) != 0) + (SECOND(l) != 0))
#define LAST(l) (SECOND(l) -> SECOND(l) : FIRST(l))
#define CUT(l) (SECOND(l) -> FIRST(l) : 0)
#define PREFIX(a, b) ((a) == 0 || (a) == (b) || (a) == FIRST(b))
#define RANK(i) (ON(EPOCH) * 3 * LAST(logs[i]) + LENGTH(logs[i]))

/* A set of replicas is a bit mask. */
#define BIT(i) (1 << (i))
#define HAS(set, i) (((set) >> (i)) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2))
#define PROVEN (in_sync & ~unproven)

byte logs[3];
byte committed;         /* the longest log that was ever committed */
byte live = 7, in_sync = 7, unproven;
byte leader = NONE, epoch;
byte epoch_start;       /* the length of the leader's log at its election */
byte winner = NONE;     /* the result of a comparison, on its way to the metadata log */
byte copy;              /* an older state of replica 0 */
bit copy_lacks_stamp;

inline changed() {
    winner = (ON(FRESH) -> NONE : winner)
}

inline depose(i) {
    if
    :: leader == i -> leader = NONE; epoch_start = 0
    :: else
    fi
}

inline elect(i) {
    leader = i; epoch++; epoch_start = LENGTH(logs[i]);
    unproven = unproven & ~BIT(i); winner = NONE;
    assert(PREFIX(committed, logs[i]))
}

inline leave(i) {
    in_sync = in_sync & ~BIT(i); unproven = unproven & ~BIT(i); changed()
}

/* A copy without the noted stamp leaves the in-sync set: take it for an empty directory. */
#define STAMP_IF(condition) copy_lacks_stamp = copy_lacks_stamp || (condition); \
    copy = (copy_lacks_stamp -> 0 : copy)

inline register_unclean(i) {
    live = live | BIT(i);
    STAMP_IF(ON(RESTAMP) && i == 0);
    unproven = unproven | (ON(UNPROVEN) * (in_sync & BIT(i)));
    depose(i); changed()
}

#define FOLLOWS(i) (leader != NONE && leader != i && HAS(live, i))
#define VACANT (leader == NONE && epoch < EPOCHS)
#define HOLDS(i, l) (!HAS(in_sync, i) || (HAS(live, i) && PREFIX(l, logs[i])))
#define COMMITS(l) (leader != NONE && SIZE(in_sync) >= M && LENGTH(l) > LENGTH(committed) \
    && HOLDS(0, l) && HOLDS(1, l) && HOLDS(2, l))
#define CAUGHT_UP(i) (PREFIX(logs[i], logs[leader]) && PREFIX(committed, logs[i]) \
    && LENGTH(logs[i]) >= epoch_start)
#define ANSWERING (in_sync & live)
#define BEATS(i, j) (!HAS(ANSWERING, j) || RANK(i) >= RANK(j))
#define ENOUGH (!ON(ANSWERS) || SIZE(ANSWERING) >= M || ANSWERING == in_sync)

#define STEPS_OF(i) \
    /* Replicate a record, or truncate one. */ \
    :: d_step { FOLLOWS(i) && logs[i] != logs[leader] && PREFIX(logs[i], logs[leader]) -> \
        logs[i] = (logs[i] -> logs[leader] : FIRST(logs[leader])) } \
    :: d_step { FOLLOWS(i) && !PREFIX(logs[i], logs[leader]) -> \
        STAMP_IF(ON(STAMP) && i == 0 \
            && LAST(logs[i]) != FIRST(logs[leader]) && LAST(logs[i]) != SECOND(logs[leader])); \
        logs[i] = CUT(logs[i]) } \
    /* The leader has a replica join the in-sync set, proves it, or has it leave. */ \
    :: d_step { FOLLOWS(i) && !HAS(PROVEN, i) && (!ON(CATCH_UP) || CAUGHT_UP(i)) -> \
        in_sync = in_sync | BIT(i); unproven = unproven & ~BIT(i); changed() } \
    :: d_step { leader != i && HAS(in_sync, i) \
        && SIZE(PROVEN & ~BIT(i)) >= (ON(MINIMUM) -> M : 1) -> leave(i) } \
    /* A broker is fenced; it returns as the same process or after a clean stop; or it does not. */ \
    :: d_step { HAS(live, i) -> live = live & ~BIT(i); depose(i) } \
    :: d_step { !HAS(live, i) -> live = live | BIT(i) } \
    :: d_step { register_unclean(i) } \
    /* A live leader hands over: too few followers reach it, or its disk is slow. */ \
    :: d_step { FOLLOWS(i) && epoch < EPOCHS && HAS(in_sync, i) \
        && (!ON(SUCCESSOR) || HAS(PROVEN, i)) -> elect(i) } \
    /* The controller elects a proven member, or compares logs. */ \
    :: d_step { VACANT && HAS(live, i) && (HAS(PROVEN, i) || in_sync == BIT(i)) -> elect(i) } \
    :: d_step { VACANT && HAS(ANSWERING, i) && ENOUGH \
        && BEATS(i, 0) && BEATS(i, 1) && BEATS(i, 2) -> winner = i } \
    :: d_step { VACANT && winner == i && HAS(ANSWERING, i) -> elect(i) }

active proctype partition() {
end:
    do
    STEPS_OF(0)
    STEPS_OF(1)
    STEPS_OF(2)
    :: d_step { leader != NONE && LENGTH(logs[leader]) < 2 ->
        logs[leader] = logs[leader] | (epoch << (3 * LENGTH(logs[leader]))) }
    :: d_step { leader != NONE && COMMITS(FIRST(logs[leader])) -> committed = FIRST(logs[leader]) }
    :: d_step { leader != NONE && COMMITS(logs[leader]) -> committed = logs[leader] }

    /* Replica 0 starts with a log that lost its end, with an older state, or after a repair. */
    :: d_step { logs[0] = CUT(logs[0]); register_unclean(0) }
    :: d_step { copy = logs[0]; copy_lacks_stamp = 0 }
    :: d_step { logs[0] = copy;
        if
        :: copy_lacks_stamp -> leave(0)
        :: else
        fi;
        register_unclean(0) }
    :: d_step { SECOND(logs[0]) -> register_unclean(0);
        if
        :: ON(DAMAGED) -> leave(0); logs[0] = 0
        :: else -> logs[0] = logs[0] | GAP
        fi }
    od
}
