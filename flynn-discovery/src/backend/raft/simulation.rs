//! Members on an invented network with invented disks and clocks, under faults, from a seed.
//!
//! The simulation runs the real [`Replica`] with its core and state machine. Only the hosts' management of their
//! members is modelled, in `world/hosts.rs`.
//!
//! The world around it drops, delays, repeats and reorders frames, cuts the network, stops members between any two steps
//! with the loss of what was not synced, takes a whole disk away, changes who takes part, and lets clocks drift. After
//! each step of a member every invariant is checked; at the end everything is healed and the story is checked as a
//! whole. The same seed gives the same story.

mod invariants;
mod world;

use std::ops::Range;

use parking_lot::Mutex;

use self::world::{Score, World};

/// The seeds that are tried, more with `FLYNN_SOAK`; `FLYNN_SEEDS=1000..2000` tries others, `FLYNN_SEEDS=7..8` looks at one.
fn seeds() -> Range<u64> {
    let parse = |text: String| {
        let (first, end) = text.split_once("..")?;
        Some(first.parse().ok()?..end.parse().ok()?)
    };
    let asked = std::env::var("FLYNN_SEEDS").ok();
    let usual = std::env::var_os("FLYNN_SOAK").map_or(0..20, |_| 0..60);
    asked.map_or(usual, |text| {
        parse(text).expect("FLYNN_SEEDS is like 0..100")
    })
}

#[test]
fn whatever_happens_acknowledged_writes_stay_and_reads_are_linearizable() {
    let seeds = seeds();
    let stories = seeds.end - seeds.start;
    let sum = tell(seeds, u64::MAX);
    assert!(
        sum.failed.is_empty(),
        "the simulation failed with seeds {:?}",
        sum.failed
    );
    // A simulation in which nothing gets through proves nothing.
    let Score {
        acknowledged,
        unknown,
        ..
    } = sum.score;
    assert!(acknowledged > 50 * stories, "{acknowledged} acknowledged");
    assert!(unknown < acknowledged / 4, "{unknown} of {acknowledged}");
}

/// What `make sim` runs.
#[test]
#[ignore = "it takes as long as it is told to: `make sim HOURS=50`"]
fn for_as_many_hours_as_are_asked_for() {
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let hours = number("HOURS").expect("HOURS is a number");
    let first = number("SEED").unwrap_or_else(|| rand::random::<u32>().into());
    let sum = tell(first..u64::MAX, hours * 3_600_000);
    let report = serde_json::json!({
        "hours": sum.score.milliseconds / 3_600_000,
        "faults": sum.score.faults,
        "violations": sum.failed.len(),
        "seeds": sum.failed,
        "first_seed": first,
    });
    let path = std::env::var("REPORT").expect("REPORT names a file");
    std::fs::write(path, format!("{report}\n")).unwrap();
    assert!(sum.failed.is_empty(), "{report}");
}

/// What some stories came to.
#[derive(Debug, Default)]
struct Sum {
    score: Score,
    /// The seeds of those in which a rule was broken.
    failed: Vec<u64>,
}

/// Tells the stories of these seeds until they have taken so long in the invented time.
fn tell(seeds: Range<u64>, milliseconds: u64) -> Sum {
    let (seeds, sum) = (Mutex::new(seeds), Mutex::new(Sum::default()));
    let work = || {
        while sum.lock().score.milliseconds < milliseconds
            && let Some(seed) = seeds.lock().next()
        {
            let outcome = std::panic::catch_unwind(|| story(seed));
            let mut sum = sum.lock();
            match outcome {
                Ok(score) => sum.score.add(&score),
                Err(_) => {
                    eprintln!("the simulation failed with seed {seed}");
                    sum.failed.push(seed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    sum.into_inner()
}

fn story(seed: u64) -> Score {
    let mut world = World::new(seed);
    world.run();
    world.heal();
    world.check_history();
    world.score()
}

#[test]
fn a_seed_tells_the_same_story_again() {
    let tell = |seed| {
        let mut world = World::new(seed);
        world.run();
        world.digest()
    };
    assert_eq!(tell(7), tell(7));
    assert_ne!(tell(7), tell(8));
}
