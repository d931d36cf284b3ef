/* Leader election of one partition: three replicas, min_insync_replicas = 2.
 *
 * Checked: every leader has every committed record, although replica 0 may lose data at each of
 * its starts, in any order of starts. docs/design/cluster/election.md states the rule.
 *
 * A record is the leader epoch that wrote it. The metadata is one consistent copy, and each step
 * is atomic. A log holds two records, and a run has four leaders.
 *
 * -DTIERED adds a remote log, replicas that start in the middle of it, and unclean elections, in
 * runs of three leaders. Also checked then: every leader's log continues the remote log. Local
 * retention keeps a log's leader epochs, so it needs no step.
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
#define TIER_COMMITTED 11 /* a leader uploads only committed records */
#define TIER_FENCE 12 /* the controller refuses the upload of a deposed leader */
#define TIER_BEHIND 13 /* a winner that is behind the remote log restarts at its end */
#define TIER_DIVERGED 14 /* a winner that diverges from the remote log restarts at its end */
#define TIER_ALWAYS 15 /* the winner of a clean election is checked against the remote log too */
#ifndef TIERED
#define TIERED 0
#endif
#ifndef WITHOUT
#define WITHOUT 0
#endif
#define ON(guard) (WITHOUT != guard)

#define M 2
#define EPOCHS (4 - TIERED)
#define NONE 3
#define GAP 7

/* A log is one byte: the first record in the low three bits, the second above them. */
#define FIRST(l) ((l) & 7)
#define SECOND(l) ((l) >> 3)
#define LENGTH(l) ((FIRST(l) != 0) + (SECOND(l) != 0))
#define LAST(l) (SECOND(l) -> SECOND(l) : FIRST(l))
#define CUT(l) (SECOND(l) -> FIRST(l) : 0)
#define PREFIX(a, b) ((a) == 0 || (a) == (b) || (a) == FIRST(b))
#define EMPTY(i) (LENGTH(logs[i]) == base[i])
#define RANK(i) (ON(EPOCH) * 3 * (1 - EMPTY(i)) * LAST(logs[i]) + LENGTH(logs[i]))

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
byte remote;            /* the records in the object store that the metadata refers to */
byte upload;            /* a longer remote log, on its way to the metadata log */
byte base[3];           /* where a replica has started: it knows no epoch before that offset */
byte copy_base;

#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define SET_LOG(i, l) logs[i] = l; base[i] = MIN(base[i], LENGTH(logs[i]))
#define END_EPOCH upload = (ON(TIER_FENCE) -> 0 : upload)

inline changed() {
    winner = (ON(FRESH) -> NONE : winner)
}

inline depose(i) {
    if
    :: leader == i -> leader = NONE; epoch_start = 0; END_EPOCH
    :: else
    fi
}

/* As a broker does, this compares only the epochs at the remote end. */
#define BEHIND(i) (LENGTH(logs[i]) < LENGTH(remote))
#define DIVERGED(i) (!BEHIND(i) && base[i] < LENGTH(remote) \
    && LAST(remote) != (SECOND(remote) -> SECOND(logs[i]) : FIRST(logs[i])))

inline continue_remote(i, is_checked) {
    if
    :: is_checked && ((ON(TIER_BEHIND) && BEHIND(i)) || (ON(TIER_DIVERGED) && DIVERGED(i))) ->
        logs[i] = remote; base[i] = LENGTH(remote)
    :: else
    fi
}

inline elect(i) {
    continue_remote(i, ON(TIER_ALWAYS)); END_EPOCH;
    leader = i; epoch++; epoch_start = LENGTH(logs[i]);
    unproven = unproven & ~BIT(i); winner = NONE;
    assert(PREFIX(committed, logs[i]) && PREFIX(remote, logs[i]))
}

inline leave(i) {
    in_sync = in_sync & ~BIT(i); unproven = unproven & ~BIT(i); changed()
}

/* A copy without the noted stamp leaves the in-sync set: take it for an empty directory. */
#define STAMP_IF(condition) copy_lacks_stamp = copy_lacks_stamp || (condition); \
    copy = (copy_lacks_stamp -> 0 : copy); copy_base = (copy -> copy_base : 0)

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
#define BELOW(i, j) (HAS(ANSWERING, j) && EMPTY(j) && LENGTH(logs[i]) < base[j])
#define SHORT(i) (BELOW(i, 0) || BELOW(i, 1) || BELOW(i, 2))
#define BEATS(i, j) (!HAS(ANSWERING, j) || SHORT(j) || RANK(i) >= RANK(j))
#define ENOUGH (!ON(ANSWERS) || SIZE(ANSWERING) >= M || ANSWERING == in_sync)

#define STEPS_OF(i) \
    /* Replicate a record, or truncate one. */ \
    :: d_step { FOLLOWS(i) && logs[i] != logs[leader] && PREFIX(logs[i], logs[leader]) -> \
        logs[i] = (logs[i] -> logs[leader] : FIRST(logs[leader])) } \
    :: d_step { FOLLOWS(i) && !PREFIX(logs[i], logs[leader]) -> \
        STAMP_IF(ON(STAMP) && i == 0 \
            && LAST(logs[i]) != FIRST(logs[leader]) && LAST(logs[i]) != SECOND(logs[leader])); \
        SET_LOG(i, CUT(logs[i])) } \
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
    :: d_step { VACANT && HAS(ANSWERING, i) && ENOUGH && !SHORT(i) \
        && BEATS(i, 0) && BEATS(i, 1) && BEATS(i, 2) -> winner = i } \
    :: d_step { VACANT && winner == i && HAS(ANSWERING, i) -> elect(i) }

/* The leader's local log may start after `l`. A follower restarts there, and notes no stamp, if it
 * is behind that offset, or older than every epoch that the leader still knows. */
#define RESTARTS(i, l) (l && FOLLOWS(i) && (PREFIX(logs[i], l) -> logs[i] != l : \
    !PREFIX(logs[i], logs[leader]) && (logs[leader] == l || LAST(logs[i]) < LAST(logs[leader]))))

#define TIERED_STEPS_OF(i) \
    :: d_step { RESTARTS(i, FIRST(remote)) -> logs[i] = FIRST(remote); base[i] = 1 } \
    :: d_step { RESTARTS(i, remote) -> logs[i] = remote; base[i] = LENGTH(remote) } \
    /* An unclean election may lose every record that is not remote. */ \
    :: d_step { VACANT && HAS(live, i) && !(PROVEN & live) -> \
        in_sync = BIT(i); unproven = 0; committed = remote; continue_remote(i, 1); elect(i) }

active proctype partition() {
end:
    do
    STEPS_OF(0)
    STEPS_OF(1)
    STEPS_OF(2)
#if TIERED
    TIERED_STEPS_OF(0)
    TIERED_STEPS_OF(1)
    TIERED_STEPS_OF(2)
    :: d_step { leader != NONE -> upload = (ON(TIER_COMMITTED) -> committed : logs[leader]);
        upload = (upload == remote -> 0 : upload) }
    :: d_step { upload -> remote = upload; upload = 0; assert(PREFIX(remote, committed)) }
#endif
    :: d_step { leader != NONE && LENGTH(logs[leader]) < 2 ->
        logs[leader] = logs[leader] | (epoch << (3 * LENGTH(logs[leader]))) }
    :: d_step { leader != NONE && COMMITS(FIRST(logs[leader])) -> committed = FIRST(logs[leader]) }
    :: d_step { leader != NONE && COMMITS(logs[leader]) -> committed = logs[leader] }

    /* Replica 0 starts with a log that lost its end, with an older state, or after a repair. */
    :: d_step { SET_LOG(0, CUT(logs[0])); register_unclean(0) }
    :: d_step { copy = logs[0]; copy_base = base[0]; copy_lacks_stamp = 0 }
    :: d_step { logs[0] = copy; base[0] = copy_base;
        if
        :: copy_lacks_stamp -> leave(0)
        :: else
        fi;
        register_unclean(0) }
    :: d_step { SECOND(logs[0]) -> register_unclean(0);
        if
        :: ON(DAMAGED) -> leave(0); SET_LOG(0, 0)
        :: else -> logs[0] = logs[0] | GAP
        fi }
    od
}
