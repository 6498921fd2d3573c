//! Runs the planner against a simulated cluster whose resources are CPUs and gigabytes.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;

const CPU: usize = 0;

#[derive(Clone, Debug, PartialEq)]
enum Phase {
    Waiting,
    Running(Vec<(usize, i64)>),
    /// Its pods are gone after the next pass.
    Stopping(Vec<(usize, i64)>),
    Finished,
}

#[derive(Debug)]
struct TestJob {
    queue: usize,
    requests: [i64; 2],
    pods: i64,
    phase: Phase,
    admitted_at: usize,
}

#[derive(Debug, Default)]
struct World {
    nodes: Vec<[i64; 2]>,
    queues: Vec<QueueState>,
    jobs: Vec<TestJob>,
    waits: Vec<(usize, Wait)>,
    admissions: usize,
    preemptions: usize,
    /// Whether the scheduler gets the newest Job first, and puts each pod on the emptiest node.
    spreads: bool,
    /// The number of admitted Jobs for which the scheduler found no room.
    displaced: usize,
}

impl Admitted {
    fn new(gang: Gang, placed: &[(usize, i64)]) -> Self {
        let unplaced = gang.pods - placed.iter().map(|(_, pods)| pods).sum::<i64>();
        Self { gang, placed: placed.to_vec(), unplaced, is_recent: false }
    }
}

impl World {
    fn new(nodes: &[[i64; 2]], queues: usize) -> Self {
        let queues = vec![QueueState { weight: 1, ..QueueState::default() }; queues];
        Self { nodes: nodes.to_vec(), queues, ..Self::default() }
    }

    /// Returns the number of the last Job.
    fn submit(&mut self, queue: usize, jobs: usize, pods: i64, requests: [i64; 2]) -> usize {
        let job = |_| TestJob { queue, requests, pods, phase: Phase::Waiting, admitted_at: 0 };
        self.jobs.extend((0..jobs).map(job));
        self.jobs.len() - 1
    }

    fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot {
            capacity: (0..2).map(|at| self.nodes.iter().map(|node| node[at]).sum()).collect(),
            nodes: self.nodes.iter().map(|node| NodeRoom::new(node.to_vec())).collect(),
            shapes: Vec::new(),
            queues: self.queues.clone(),
        };
        for (number, job) in self.jobs.iter().enumerate() {
            let nodes = (0..self.nodes.len()).collect();
            snapshot.shapes.push(Shape { requests: job.requests.to_vec(), nodes });
            let gang = Gang { job: number, shape: number, pods: job.pods };
            let queue = &mut snapshot.queues[job.queue];
            let is_stopping = matches!(job.phase, Phase::Stopping(_));
            if let Phase::Running(placed) | Phase::Stopping(placed) = &job.phase {
                for (node, pods) in placed {
                    let room = &mut snapshot.nodes[*node];
                    add(&mut room.free, &job.requests, -pods);
                    add(&mut room.releasing, &job.requests, pods * i64::from(is_stopping));
                }
            }
            match &job.phase {
                Phase::Finished => {}
                Phase::Running(placed) => queue.admitted.push(Admitted::new(gang, placed)),
                _ => queue.waiting.push(Waiting {
                    gang,
                    is_stopping,
                    was_reclaiming: self.waits.contains(&(number, Wait::Reclaiming)),
                }),
            }
        }
        for queue in &mut snapshot.queues {
            queue.admitted.sort_by_key(|it| self.jobs[it.gang.job].admitted_at);
        }
        snapshot
    }

    /// Like the scheduler, this binds all pods or none, and knows nothing of reservations.
    fn schedule(
        &self,
        nodes: &mut Vec<NodeRoom>,
        job: usize,
        avoided: &[usize],
    ) -> Option<Placement> {
        let (job, mut after, mut placed) = (&self.jobs[job], nodes.clone(), Vec::new());
        for _ in 0..job.pods {
            let allowed = (0..after.len()).filter(|node| !avoided.contains(node));
            let fitting = allowed.filter(|node| after[*node].slots(When::Now, &job.requests) > 0);
            let node =
                fitting.min_by_key(|node| -after[*node].free[CPU] * i64::from(self.spreads))?;
            add(&mut after[node].free, &job.requests, -1);
            placed.push((node, 1));
        }
        *nodes = after;
        Some(placed)
    }

    /// Plans once and applies the plan. Returns it, and whether anything changed.
    fn step(&mut self) -> (Plan, bool) {
        let mut nodes = self.snapshot().nodes;
        let plan = plan(self.snapshot());
        let mut has_changed =
            !plan.admit.is_empty() || !plan.preempt.is_empty() || plan.waits != self.waits;
        self.waits = plan.waits.clone();
        for job in self.jobs.iter_mut().filter(|job| matches!(job.phase, Phase::Stopping(_))) {
            (job.phase, has_changed) = (Phase::Waiting, true);
        }
        let mut admitted: Vec<_> = plan.admit.iter().zip(self.admissions..).collect();
        self.admissions += admitted.len();
        if self.spreads {
            admitted.reverse();
        }
        for ((number, avoided), order) in admitted {
            match self.schedule(&mut nodes, *number, avoided) {
                Some(placed) => {
                    let job = &mut self.jobs[*number];
                    (job.phase, job.admitted_at) = (Phase::Running(placed), order);
                }
                None => self.displaced += 1,
            }
        }
        for (victim, _) in &plan.preempt {
            let Phase::Running(placed) = self.jobs[*victim].phase.clone() else { panic!() };
            self.jobs[*victim].phase = Phase::Stopping(placed);
            self.preemptions += 1;
        }
        (plan, has_changed)
    }

    /// Plans until nothing changes, and returns the last plan.
    fn settle(&mut self) -> Plan {
        let mut steps = (0..200).map(|_| self.step());
        let last = steps.find(|(_, has_changed)| !has_changed);
        last.unwrap_or_else(|| panic!("the plans oscillate: {self:?}")).0
    }

    fn is_running(&self, job: usize) -> bool {
        matches!(self.jobs[job].phase, Phase::Running(_))
    }

    /// The number of running Jobs of each queue, once nothing changes.
    fn running(&mut self) -> Vec<usize> {
        self.settle();
        let mut counts = vec![0; self.queues.len()];
        let running = (0..self.jobs.len()).filter(|job| self.is_running(*job));
        running.for_each(|job| counts[self.jobs[job].queue] += 1);
        counts
    }

    fn finish_oldest(&mut self) {
        if let Some(job) = (0..self.jobs.len()).find(|job| self.is_running(*job)) {
            self.jobs[job].phase = Phase::Finished;
        }
    }
}

#[test]
fn the_papers_example_holds_in_any_order_of_arrival() {
    let tasks = [[1, 4], [3, 1]];
    for (order, settles_between) in
        [([0, 1], false), ([1, 0], false), ([0, 1], true), ([1, 0], true)]
    {
        let mut world = World::new(&[[9, 18]], 2);
        for queue in order {
            world.submit(queue, 10, 1, tasks[queue]);
            if settles_between {
                world.settle();
            }
        }
        assert_eq!(world.running(), [3, 2]);
        assert_eq!(world.preemptions, usize::from(settles_between));
    }
}

#[test]
fn shares_follow_the_weights() {
    let mut world = World::new(&[[6, 100]; 2], 3);
    for queue in 0..3 {
        world.queues[queue].weight = queue as u32 + 1;
        world.submit(queue, 20, 1, [1, 1]);
        world.settle();
    }
    assert_eq!(world.running(), [2, 4, 6]);
}

#[test]
fn a_limit_holds_in_an_idle_cluster() {
    let mut world = World::new(&[[10, 100]], 1);
    world.queues[0].limit = vec![(CPU, 4)];
    world.submit(0, 1, 5, [1, 1]);
    world.submit(0, 3, 2, [1, 1]);
    assert_eq!(world.settle().waits, [(0, Wait::ExceedsLimit(CPU)), (3, Wait::AtLimit(CPU))]);
    assert_eq!(world.running(), [2]);
}

#[test]
fn a_guarantee_is_lent_and_reclaimed_in_one_pass_from_the_newest_jobs() {
    let mut world = World::new(&[[10, 100]], 2);
    world.queues[0].guarantee = vec![(CPU, 2)];
    world.queues[1].guarantee = vec![(CPU, 8)];
    world.submit(0, 10, 1, [1, 1]);
    assert_eq!(world.settle().usage[0].borrowed, [8, 8]);
    world.submit(1, 20, 1, [1, 1]);
    let victims: Vec<usize> = world.step().0.preempt.iter().map(|(victim, _)| *victim).collect();
    assert_eq!(victims, [9, 8, 7, 6, 5, 4, 3, 2]);
    assert_eq!((world.running(), world.preemptions), (vec![2, 8], 8));
}

#[test]
fn only_the_jobs_that_make_room_are_preempted() {
    let mut world = World::new(&[[4, 100], [3, 100]], 2);
    world.queues[1].guarantee = vec![(CPU, 4)];
    world.submit(0, 7, 1, [1, 1]);
    world.settle();
    world.submit(1, 1, 1, [4, 1]);
    assert_eq!((world.running(), world.preemptions), (vec![3, 1], 4));
}

#[test]
fn nothing_is_preempted_in_vain() {
    let mut world = World::new(&[[10, 100]], 2);
    world.submit(0, 10, 1, [1, 1]);
    world.settle();
    world.submit(1, 1, 6, [1, 1]);
    assert_eq!((world.running(), world.preemptions), (vec![10, 0], 0));
}

#[test]
fn a_gang_must_fit_the_nodes_and_not_only_their_sum() {
    let mut world = World::new(&[[3, 100]; 3], 1);
    world.submit(0, 1, 4, [2, 1]);
    let fitting = world.submit(0, 1, 3, [2, 1]);
    assert_eq!(world.settle().waits, [(0, Wait::DoesNotFit)]);
    assert!(world.is_running(fitting));
}

#[test]
fn two_gangs_of_sixty_percent_run_one_after_the_other() {
    for guarantee in [vec![], vec![(CPU, 5)]] {
        let mut world = World::new(&[[2, 100]; 5], 2);
        for queue in 0..2 {
            world.queues[queue].guarantee = guarantee.clone();
            world.submit(queue, 1, 6, [1, 1]);
        }
        assert_eq!(world.running(), [1, 0]);
        world.finish_oldest();
        assert_eq!((world.running(), world.preemptions), (vec![0, 1], 0));
    }
}

#[test]
fn a_stream_of_small_jobs_does_not_starve_a_gang() {
    for gang_queue in 0..2 {
        let mut world = World::new(&[[2, 100]; 5], 2);
        world.submit(0, 10, 1, [1, 1]);
        world.settle();
        let gang = world.submit(gang_queue, 1, 4, [2, 1]);
        for _ in 0..8 {
            assert!(!world.is_running(gang));
            world.submit(0, 2, 1, [1, 1]);
            world.finish_oldest();
            world.settle();
        }
        assert!(world.is_running(gang));
    }
}

#[test]
fn a_reservation_leaves_other_room_to_later_jobs() {
    let mut world = World::new(&[[4, 10]], 3);
    world.submit(0, 1, 1, [1, 8]);
    world.submit(1, 1, 1, [1, 8]);
    world.submit(2, 5, 1, [1, 0]);
    assert_eq!(world.running(), [1, 0, 2]);
}

#[test]
fn later_jobs_avoid_the_node_that_drains_for_a_large_pod() {
    let mut world = World::new(&[[4, 100]; 2], 3);
    world.submit(0, 2, 1, [2, 1]);
    world.submit(0, 1, 1, [1, 1]);
    world.settle();
    world.finish_oldest();
    world.submit(1, 1, 1, [4, 1]);
    let small = world.submit(2, 1, 1, [1, 1]);
    assert_eq!(world.step().0.admit, [(small, vec![0])]);
}

#[test]
fn a_job_that_guarantees_shut_out_keeps_no_room_idle() {
    let mut world = World::new(&[[10, 100]], 2);
    world.queues[0].guarantee = vec![(CPU, 5)];
    world.submit(0, 20, 1, [1, 1]);
    let gang = world.submit(1, 1, 6, [1, 1]);
    assert!(world.settle().waits.contains(&(gang, Wait::GuaranteedToOthers(CPU))));
    assert_eq!(world.running(), [10, 0]);
}

#[test]
fn pods_without_a_node_keep_their_room() {
    let mut world = World::new(&[[4, 100]], 1);
    world.submit(0, 2, 3, [1, 1]);
    let mut snapshot = world.snapshot();
    let gang = snapshot.queues[0].waiting.remove(0).gang;
    snapshot.queues[0].admitted.push(Admitted::new(gang, &[]));
    assert_eq!(plan(snapshot.clone()).waits, [(1, Wait::Capacity)]);
    snapshot.nodes[0].free[CPU] = 2;
    assert_eq!(plan(snapshot).unplaceable, [0]);
}

#[test]
fn small_jobs_are_not_admitted_together_with_a_large_one_whose_node_they_could_take() {
    let mut world = World::new(&[[4, 100]; 3], 1);
    world.spreads = true;
    world.submit(0, 1, 1, [4, 1]);
    world.submit(0, 8, 1, [1, 1]);
    let mut snapshot = world.snapshot();
    assert_eq!((world.running(), world.displaced), (vec![9], 0));

    // A Job whose pods do not appear holds the others up only at first.
    let gang = snapshot.queues[0].waiting.remove(0).gang;
    snapshot.queues[0].admitted.push(Admitted::new(gang, &[]));
    for (is_recent, admitted) in [(true, 2), (false, 8)] {
        snapshot.queues[0].admitted[0].is_recent = is_recent;
        let plan = plan(snapshot.clone());
        assert_eq!((plan.admit.len(), plan.is_paused), (admitted, is_recent));
    }
}

#[test]
fn a_job_that_must_avoid_a_node_waits_for_equal_pods_that_may_use_all() {
    let mut world = World::new(&[[4, 100]; 2], 4);
    world.submit(0, 2, 1, [3, 1]);
    world.settle();
    let first = world.submit(1, 1, 1, [1, 1]);
    world.submit(2, 1, 1, [4, 1]);
    let last = world.submit(3, 1, 1, [1, 1]);
    assert_eq!(world.step().0.admit, [(first, vec![])]);
    assert_eq!(world.step().0.admit, [(last, vec![])]);
}

#[test]
fn large_pods_get_their_share_from_small_ones_that_are_spread() {
    let mut world = World::new(&[[4, 100]; 10], 2);
    world.spreads = true;
    world.submit(0, 40, 1, [1, 1]);
    world.settle();
    world.submit(1, 10, 1, [4, 1]);
    assert_eq!((world.running(), world.preemptions), (vec![20, 5], 20));
}

#[test]
fn a_guarantee_is_reclaimed_in_one_pass_for_jobs_of_different_sizes() {
    let mut world = World::new(&[[10, 100]], 2);
    world.queues[1].guarantee = vec![(CPU, 6)];
    world.submit(0, 10, 1, [1, 1]);
    world.settle();
    for cpus in 1..=3 {
        world.submit(1, 1, 1, [cpus, 1]);
    }
    assert_eq!(world.step().0.preempt.len(), 6);
    assert_eq!((world.running(), world.preemptions), (vec![4, 3], 6));
}

#[test]
fn a_guaranteed_job_preempts_for_the_pods_of_a_lost_node() {
    for (guarantee, victims) in [(4, vec![(2, 0)]), (3, vec![])] {
        let mut world = World::new(&[[2, 100]; 4], 2);
        world.queues[0].guarantee = vec![(CPU, guarantee)];
        world.submit(0, 1, 2, [2, 1]);
        world.settle();
        world.submit(1, 2, 1, [2, 1]);
        world.settle();
        world.nodes[1] = [0, 0];
        world.jobs[0].phase = Phase::Running(vec![(0, 1)]);
        assert_eq!(world.step().0.preempt, victims);
    }
}

/// A truncated pass is repeated at once, so it must have written something.
#[test]
fn jobs_that_wait_for_stopping_pods_do_not_truncate_a_pass() {
    let jobs = ADMISSIONS_MAX + 1;
    let mut world = World::new(&[[jobs as i64, 100]], 1);
    world.submit(0, jobs, 1, [1, 0]);
    let mut snapshot = world.snapshot();
    let node = &mut snapshot.nodes[0];
    std::mem::swap(&mut node.free[CPU], &mut node.releasing[CPU]);
    let plan = plan(snapshot);
    assert_eq!((plan.waits.len(), plan.is_truncated), (jobs, false));
}

fn random_world(random: &mut StdRng) -> World {
    let count = random.random_range(1..5);
    let nodes: Vec<_> =
        (0..count).map(|_| [random.random_range(2..9), random.random_range(4..17)]).collect();
    let mut world = World::new(&nodes, random.random_range(2..5));
    world.spreads = random.random_bool(0.5);
    for queue in &mut world.queues {
        queue.weight = random.random_range(1..4);
        for bounds in [&mut queue.guarantee, &mut queue.limit] {
            for resource in 0..2 {
                if random.random_bool(0.3) {
                    bounds.push((resource, random.random_range(1..12)));
                }
            }
        }
    }
    world
}

#[test]
fn random_clusters_settle_within_their_bounds_and_run_every_job_that_can_run() {
    let mut preemptions = 0;
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut world = random_world(&mut random);
        let mut covered = Vec::new();
        for _ in 0..10 {
            let queue = random.random_range(0..world.queues.len());
            let requests = [random.random_range(1..4), random.random_range(0..5)];
            world.submit(queue, random.random_range(1..4), random.random_range(1..4), requests);
            let usage = world.settle().usage;
            assert!(covered.iter().all(|job| world.is_running(*job)), "seed {seed}");
            covered.clear();
            for (index, (queue, usage)) in world.queues.iter().zip(&usage).enumerate() {
                assert!(
                    queue.limit.iter().all(|(at, most)| usage.total[*at] <= *most),
                    "seed {seed}"
                );
                if usage.borrowed == [0, 0] {
                    let own = (0..world.jobs.len()).filter(|job| world.jobs[*job].queue == index);
                    covered.extend(own.filter(|job| world.is_running(*job)));
                }
            }
        }
        for _ in 0..world.jobs.len() {
            world.finish_oldest();
            world.settle();
        }
        let waits = world.settle().waits;
        let never =
            |(_, wait): &(usize, Wait)| matches!(wait, Wait::DoesNotFit | Wait::ExceedsLimit(_));
        let left = world.jobs.iter().filter(|job| job.phase != Phase::Finished).count();
        assert!(waits.iter().all(never) && waits.len() == left, "seed {seed}: {waits:?}");
        assert_eq!(world.displaced, 0, "seed {seed}");
        preemptions += world.preemptions;
    }
    assert!(preemptions > 100, "{preemptions}");
}
