/*
 * The safety rules of cluster/raft/core, for SPIN. searches.py sets the bounds, for check.py.
 * docs/internals/consensus.md says what they show and what they leave out.
 *
 * Each step reads "condition -> effect", and names the functions that it stands for. The end of
 * the file lists the steps. RULE marks a condition that check.py removes, to show that the search
 * then fails.
 *
 * The model has no timers and no message queues. Instead, it allows more than the code does:
 *
 * - A step may happen whenever its condition holds, or never. That covers lost messages and
 *   partitions. Pre-votes, timeouts, low disks, removal notices and a restart that loses no entry
 *   only prevent steps.
 * - Whatever a leader has written may reach any node at any later time, also after that leader is
 *   gone. That covers late, repeated and reordered appends.
 * - A vote, an acknowledgement or an admission counts from the moment it is sent. A late one would
 *   allow no further step. Votes and acknowledgements still count after their disk is emptied.
 * - Any node may be promoted, whether or not it has caught up.
 * - A refusal or a vote that never arrives is not a step. It can only raise a term or use up a
 *   vote, and a campaign may skip terms instead.
 *
 * The bounds:
 *
 *   NODES       nodes, of which SPARES are not among the first voters
 *   TERMS       the highest term
 *   ENTRIES     the longest log, with barriers, join entries and changes
 *   WIPES       nodes whose disk is emptied, once each
 *   CHANGES     changes of the voters that are appended
 *   BOOTSTRAP   1 if the first disks begin blank, 0 if they begin as voters
 *   LATE_SYNC   1 if a leader syncs in a step of its own, and may lose power before it
 */

#if NODES > 5 || TERMS < 2 || TERMS > 4 || (BOOTSTRAP && NODES != 3)
#error "the steps are listed for up to 5 nodes, 2 to 4 terms, and a bootstrap of 3 nodes"
#endif

#define RULE(name, condition) (WITHOUT_##name || (condition))

/* A set of nodes is a bit mask. */
#define ONLY(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define SIZE(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3) + HAS(set, 4))
#define ALL_NODES (ONLY(NODES) - 1)
#define FIRST_VOTERS (ALL_NODES - (ONLY(SPARES) - 1))
#define IS_MAJORITY(set, voters) (2 * SIZE((set) & (voters)) > SIZE(voters))
#define NOBODY 255

mtype = { BLANK, JOINING, VOTER, FOLLOWER, CANDIDATE, LEADER };

#if BOOTSTRAP
#define FIRST_STATUS BLANK
#else
#define FIRST_STATUS VOTER
#endif

/* Entries begin at index 1. Unused places are reset, so that equal logs are equal states. */
typedef Log {
    byte last_index;
    byte term_at[ENTRIES + 1];
    byte voters_at[ENTRIES + 1] = FIRST_VOTERS  /* the voters from this entry on */
}

typedef Node {
    /* On disk. */
    mtype status = FIRST_STATUS;
    byte term;
    byte vote = NOBODY;
    Log log;
    /* In memory. */
    mtype role = FOLLOWER;
    byte ballot;                    /* a candidate's votes */
    byte match[NODES];              /* a leader's acknowledgements, and its own durable index */
    byte join_index[NODES]          /* a leader's join entry for each node's current disk */
}

Node node[NODES];
Log written[TERMS + 1];             /* the log of each term's leader; empty if it had none */
byte commit_index[TERMS + 1];       /* what that leader has committed */
byte emptied;                       /* the nodes that are on their second disk */
byte changes;

/* Scratch variables, which are not a part of the state. */
hidden byte i, j, next, holders, earlier, later, leader;

/* "me" is the node that takes a step, n is another node, and T is a term. */
#define me _pid
#define my node[me]
#define LAST_INDEX(n) node[n].log.last_index
#define LAST_TERM(n) node[n].log.term_at[LAST_INDEX(n)]
#define COMMIT_INDEX(n) commit_index[node[n].term]
/* `MemberTracker.refresh`: a node counts by the last change in its log, committed or not. */
#define VOTERS(n) node[n].log.voters_at[LAST_INDEX(n)]
#define MAY_APPEND (my.role == LEADER && LAST_INDEX(me) < ENTRIES)

/*
 * Voters that no step has involved yet are interchangeable. So only the first of them may take a
 * step, or be the other node of one. If it takes the step itself, the next may be the other node.
 */
byte first_unused = SPARES;
#define IS_TRIED(n) (n <= first_unused || n == me + 1)

inline use(n) {
    if
    :: n >= first_unused -> first_unused = (n < NODES - 1 -> n + 1 : n)
    :: else
    fi
}


/* ---- The two properties ---- */

hidden byte term_has_one_leader, committed_entry_is_kept, goal_is_reached;

inline check_first_leader_of(T) {
    term_has_one_leader = (written[T].last_index == 0);
    assert(term_has_one_leader)
}

/* The leader of each later term holds every committed entry, at the same index. */
inline check_committed_entries() {
    for (earlier : 1 .. TERMS) {
        for (later : earlier + 1 .. TERMS) {
            for (i : 1 .. commit_index[earlier]) {
                committed_entry_is_kept = (written[later].last_index == 0 ||
                    written[later].term_at[i] == written[earlier].term_at[i]);
                assert(committed_entry_is_kept)
            }
        }
    }
}

/* Goals: commits by a leader n that a search must reach, or its bounds would be too tight. */
#define NO_GOAL(n) false
#define COMMIT_IN_LAST_TERM(n) (node[n].term == TERMS && commit_index[1] > 0)
#define COMMIT_BY_READMITTED_DISK(n) (HAS(emptied, n) && commit_index[1] > 0)
#define COMMIT_AFTER_ALL_WIPES(n) (HAS(emptied, n) && SIZE(emptied) == WIPES)
#define COMMIT_BY_ADDED_VOTER(n) (!HAS(FIRST_VOTERS, n))
#define COMMIT_OF_REMOVAL(n) (SIZE(node[n].log.voters_at[COMMIT_INDEX(n)]) < SIZE(FIRST_VOTERS))


/* ---- Parts of steps ---- */

/* `Engine.step_down` */
inline step_down(n, T) {
    if
    :: T > node[n].term -> node[n].term = T; node[n].vote = NOBODY
    :: else
    fi;
    node[n].role = FOLLOWER;
    node[n].ballot = 0;
    for (i : 0 .. NODES - 1) {
        node[n].match[i] = 0;
        node[n].join_index[i] = 0
    }
}

/* `Storage.truncate_from` */
inline truncate_from(index) {
    for (i : index .. ENTRIES) {
        my.log.term_at[i] = 0;
        my.log.voters_at[i] = FIRST_VOTERS
    }
    my.log.last_index = index - 1
}

/* `Storage.append` */
inline store(T, set) {
    my.log.term_at[LAST_INDEX(me) + 1] = T;
    my.log.voters_at[LAST_INDEX(me) + 1] = set;
    my.log.last_index++
}

/* `Leadership.broadcast` */
inline broadcast() {
    for (i : 1 .. LAST_INDEX(me)) {
        written[my.term].term_at[i] = my.log.term_at[i];
        written[my.term].voters_at[i] = my.log.voters_at[i]
    }
    written[my.term].last_index = LAST_INDEX(me)
}

/* The leader counts its own copy without asking whether it is a voter. */
#define IS_QUORUM(set, n) (2 * SIZE((set) & (VOTERS(n) | ONLY(n))) > SIZE(VOTERS(n)))

/* `Leadership.count`, on the leader n */
inline count(n) {
    for (j : COMMIT_INDEX(n) + 1 .. LAST_INDEX(n)) {
        holders = ONLY(n);
        for (i : 0 .. NODES - 1) {
            if
            :: node[n].match[i] >= j -> holders = holders | ONLY(i)
            :: else
            fi
        }
        if
        :: RULE(LEADER_COUNTS_ITSELF_ONCE_SYNCED, node[n].match[n] >= j)
        :: else -> holders = holders - ONLY(n)
        fi;
        if
        :: IS_QUORUM(holders, n) &&
           RULE(COMMIT_ONLY_OWN_TERM, node[n].log.term_at[j] == node[n].term) ->
            COMMIT_INDEX(n) = j;
            printf("node %d commits index %d\n", n, j);
            check_committed_entries();
            goal_is_reached = GOAL(n);
            assert(!goal_is_reached)
        :: else
        fi
    }
}

/* `Leadership.append`, with the set of voters from this entry on */
inline append(set) {
    store(my.term, set);
    printf("node %d appends index %d\n", me, LAST_INDEX(me));
    broadcast();
#if !LATE_SYNC
    my.match[me] = LAST_INDEX(me);
#endif
    count(me)
}


/* ---- Elections ---- */

/* `Membership.may_lead` */
#define MAY_LEAD (my.status == VOTER && HAS(VOTERS(me), me))

/* `Candidacy._campaign`: after a timeout, or on a leader's request */
inline campaign(T) {
    printf("node %d campaigns in term %d\n", me, T);
    step_down(me, T);
    my.role = CANDIDATE;
    my.vote = me;
    my.ballot = ONLY(me)
}

/* `Engine.become_leader`, `Leadership.begin` */
inline become_leader() {
    printf("node %d leads term %d\n", me, my.term);
    check_first_leader_of(my.term);
    my.role = LEADER;
    my.ballot = 0;
    my.match[me] = LAST_INDEX(me);
    if
    :: MAY_APPEND -> append(VOTERS(me))
    :: else -> broadcast()          /* no room for the barrier, but the election is still checked */
    fi;
    check_committed_entries()
}

/* `log_is_current`, on the voter n */
#define LOG_IS_CURRENT(n) (LAST_TERM(me) > LAST_TERM(n) || \
    (LAST_TERM(me) == LAST_TERM(n) && LAST_INDEX(me) >= LAST_INDEX(n)))

/* `Candidacy.agree_on_term`, `Candidacy._on_vote_request`, `Candidacy._would_vote`, on node n */
#define GRANTS_VOTE(n, T) (T >= node[n].term && \
    RULE(ONE_VOTE_IN_A_TERM, T > node[n].term || node[n].vote == NOBODY || node[n].vote == me) && \
    RULE(VOTE_ONLY_FOR_CURRENT_LOG, LOG_IS_CURRENT(n)) && \
    RULE(NEW_DISK_DOES_NOT_VOTE, node[n].status == VOTER))

/*
 * `Candidacy._ask`, `Ballot.grant`, `Candidacy._count`. A campaign affects nothing before its first
 * vote, so it begins in that step. An only voter asks itself.
 */
inline get_vote(n, T) {
    MAY_LEAD && (T > my.term || (T == my.term && my.role == CANDIDATE)) &&
    HAS(VOTERS(me), n) && (n != me || VOTERS(me) == ONLY(me)) && IS_TRIED(n) && GRANTS_VOTE(n, T) ->
    use(n);
    if
    :: T > my.term -> campaign(T)
    :: else
    fi;
    printf("node %d votes for node %d\n", n, me);
    step_down(n, T);
    node[n].vote = me;
    my.ballot = my.ballot | ONLY(n);
    if
    :: IS_MAJORITY(my.ballot, VOTERS(me)) -> become_leader()
    :: else
    fi
}


/* ---- Replication ---- */

/* `Engine.append`; also a change of the members that leaves the voters as they are */
inline propose() {
    MAY_APPEND -> append(VOTERS(me))
}

/* `Engine.acknowledge_durable`, on a leader */
inline sync() {
    my.role == LEADER && my.match[me] < LAST_INDEX(me) ->
    my.match[me]++;
    printf("node %d syncs index %d\n", me, my.match[me]);
    count(me)
}

/* `Follower.durable`; `Leadership._on_append_reply` on the leader, if it still leads */
inline acknowledge(T) {
    for (leader : 0 .. NODES - 1) {
        if
        :: node[leader].role == LEADER && node[leader].term == T &&
           RULE(NEW_DISK_DOES_NOT_COMMIT, my.status == VOTER) &&
           LAST_INDEX(me) > node[leader].match[me] ->
            node[leader].match[me] = LAST_INDEX(me);
            count(leader)
        :: else
        fi
    }
}

#define HOLDS(T, index) (my.log.term_at[index] == written[T].term_at[index])

/*
 * `Follower._on_append`, `Follower._take`, `Membership.follow`: store and sync the first entry of
 * term T's leader that this log lacks. The code finds that index by probing.
 */
inline take_entry(T) {
    !HOLDS(T, written[T].last_index) && RULE(OLD_LEADER_IS_REFUSED, T >= my.term) ->
    step_down(me, T);
    my.status = (my.status == BLANK -> JOINING : my.status);
    next = 1;
    do
    :: HOLDS(T, next) -> next++
    :: else -> break
    od;
    truncate_from(next);
    store(written[T].term_at[next], written[T].voters_at[next]);
    printf("node %d stores index %d from the leader of term %d\n", me, next, T);
    acknowledge(T)
}


/* ---- Faults ---- */

/* `Engine.__init__`: a leader restarts without its unsynced entries. Other nodes have none. */
inline lose_power() {
    my.role == LEADER && my.match[me] < LAST_INDEX(me) ->
    printf("node %d loses power\n", me);
    truncate_from(my.match[me] + 1);
    step_down(me, my.term)
}

#if BOOTSTRAP
/* Without the last disk that knows of a cluster, all are blank, and rightly start a new one. */
#define KNOWS_CLUSTER(n) (n != me && node[n].status != BLANK)
#define MAY_LOSE_DISK (my.term == 0 || KNOWS_CLUSTER(0) || KNOWS_CLUSTER(1) || KNOWS_CLUSTER(2))
#else
#define MAY_LOSE_DISK (my.term > 0)     /* before that, it has nothing to forget */
#endif

/* A join entry does not pass to the next disk: `FollowerProgress.recognise`. */
inline lose_disk() {
    SIZE(emptied) < WIPES && !HAS(emptied, me) && MAY_LOSE_DISK ->
    printf("node %d restarts with an empty disk\n", me);
    emptied = emptied | ONLY(me);
    step_down(me, my.term);
    truncate_from(1);
    my.status = BLANK;
    my.term = 0;
    my.vote = NOBODY;
    for (i : 0 .. NODES - 1) {
        node[i].join_index[me] = 0
    }
}


/* ---- Readmission ---- */

/* `Membership._become_voter`. Its next reply makes the entries that it holds count. */
inline become_voter() {
    my.status = VOTER;
    for (i : 0 .. NODES - 1) {
        node[i].join_index[me] = 0
    }
    acknowledge(my.term)
}

/* `Leadership._recognise` */
inline write_join_entry(n) {
    MAY_APPEND && node[n].status != VOTER && my.join_index[n] == 0 && IS_TRIED(n) ->
    use(n);
    if
    :: RULE(JOIN_ENTRY_IS_NEW, false)   /* without the rule, the last entry would do */
    :: else -> append(VOTERS(me))
    fi;
    my.join_index[n] = LAST_INDEX(me);
    printf("node %d makes index %d the join entry of node %d\n", me, LAST_INDEX(me), n)
}

/* `Leadership._admit` on the leader n; `Membership.admitted` */
inline be_admitted_by(n) {
    node[n].join_index[me] > 0 && node[n].term == my.term &&
    RULE(JOIN_ENTRY_IS_HELD, HOLDS(my.term, node[n].join_index[me])) &&
    RULE(JOIN_ENTRY_IS_COMMITTED, COMMIT_INDEX(n) >= node[n].join_index[me]) ->
    printf("node %d is admitted by node %d\n", me, n);
    become_voter()
}


/* ---- Changes of the members ---- */

/*
 * `Changes._may_change`, `Leadership.change_members`: promote n (`Changes.tick`), or remove it
 * (`Changes._step`). The leader's first commit is that of its barrier.
 */
inline change_voter(n) {
    changes < CHANGES && MAY_APPEND && IS_TRIED(n) &&
    RULE(LEADER_NEVER_REMOVES_ITSELF, n != me) &&
    RULE(CHANGE_AFTER_OWN_COMMIT, COMMIT_INDEX(me) > 0) &&
    RULE(ONE_CHANGE_AT_A_TIME, my.log.voters_at[COMMIT_INDEX(me)] == VOTERS(me)) ->
    use(n);
    changes++;
    if
    :: HAS(VOTERS(me), n) -> printf("node %d removes node %d\n", me, n)
    :: else -> printf("node %d promotes node %d\n", me, n)
    fi;
    append(VOTERS(me) ^ ONLY(n))
}


/* ---- Bootstrap ---- */

#if BOOTSTRAP
/*
 * A list of founders has one disk of each node. It is written as the set of nodes whose second disk
 * it has, so three nodes have eight lists.
 */
byte reporters[8];                  /* the nodes that have reported each list */
bool founded[8];                    /* whether a voter has announced it */

#define LISTS_MY_DISK(founders) (HAS(founders, me) == HAS(emptied, me))
/* `Membership._founders`. Each disk was blank at first, and that introduction may arrive late. */
#define MAY_SEE(founders) (LISTS_MY_DISK(founders) && (founders & emptied) == founders)

/* `Membership._introduce`, of a blank disk that sees a blank disk on every node */
inline report(founders) {
    my.status == BLANK && MAY_SEE(founders) && !HAS(reporters[founders], me) ->
    printf("node %d reports the founders %d\n", me, founders);
    reporters[founders] = reporters[founders] | ONLY(me)
}

/* `Membership._try_bootstrap` */
inline bootstrap(founders) {
    my.status == BLANK && MAY_SEE(founders) &&
    RULE(ALL_REPORT_THE_SAME_FOUNDERS, (reporters[founders] | ONLY(me)) == ALL_NODES) ->
    printf("node %d bootstraps with the founders %d\n", me, founders);
    founded[founders] = true;
    become_voter()
}

/* `Membership._learn` */
inline learn(founders) {
    my.status != VOTER && founded[founders] && RULE(FOUNDER_IS_A_DISK, LISTS_MY_DISK(founders)) ->
    printf("node %d learns that it is among the founders %d\n", me, founders);
    become_voter()
}
#endif


/* ---- Every node takes any step that it can ---- */

#define STEP(step) :: d_step { step; use(me) }

/* EACH(step, 0, 3, x) offers three steps: step(0, x), step(1, x) and step(2, x). */
#define EACH(step, first, number, rest...) TIMES(number)(step, first, ##rest)
#define TIMES(number) TIMES_##number
#define TIMES_1(step, first, rest...) STEP(step((first), ##rest))
#define TIMES_2(step, first, rest...) TIMES_1(step, first, ##rest) TIMES_1(step, first + 1, ##rest)
#define TIMES_3(step, first, rest...) TIMES_2(step, first, ##rest) TIMES_1(step, first + 2, ##rest)
#define TIMES_4(step, first, rest...) TIMES_3(step, first, ##rest) TIMES_1(step, first + 3, ##rest)
#define TIMES_5(step, first, rest...) TIMES_4(step, first, ##rest) TIMES_1(step, first + 4, ##rest)
#define TIMES_8(step, first) TIMES_4(step, first) TIMES_4(step, first + 4)

active [NODES] proctype member() provided (me <= first_unused) {
    do
    EACH(get_vote, 0, NODES, 1)
    EACH(get_vote, 0, NODES, 2)
#if TERMS >= 3
    EACH(get_vote, 0, NODES, 3)
#endif
#if TERMS >= 4
    EACH(get_vote, 0, NODES, 4)
#endif
    STEP(propose())
    EACH(take_entry, 1, TERMS)
#if LATE_SYNC
    STEP(sync())
    STEP(lose_power())
#endif
#if WIPES
    STEP(lose_disk())
    EACH(write_join_entry, 0, NODES)
    EACH(be_admitted_by, 0, NODES)
#endif
#if CHANGES
    EACH(change_voter, 0, NODES)
#endif
#if BOOTSTRAP
    EACH(report, 0, 8)
    EACH(bootstrap, 0, 8)
    EACH(learn, 0, 8)
#endif
    od
}
