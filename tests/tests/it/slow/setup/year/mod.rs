//! A simulated year of a cluster that `setup` and `join` have built, with no setting changed.
//!
//! Two users work while a seed draws events. After each event:
//! 1. All acknowledged work is intact, and no read was wrong.
//! 2. What has failed is named within a minute, and no other part is.
//! 3. The printed remedies alone lead back to a healthy cluster.
//! 4. If the verdict says that the cluster survives the loss of a machine, any one can be lost.

mod ageing;
mod background;
mod data;
mod events;
mod operator;
mod site;
mod trouble;
mod users;
mod workloads;

use anyhow::{Context, Result};
use brickyard_tests::fresh::Init;
use brickyard_tests::seed::Rng;
use brickyard_tests::test_dir::setting;

use events::Event;
use site::Site;

/// Each event comes once before any comes again.
fn draw(rng: &mut Rng, count: u64, init: Init) -> Vec<Event> {
    let mut deck = Vec::new();
    let next = |_| {
        if deck.is_empty() {
            deck.extend(Event::ALL.into_iter().filter(|event| event.is_possible(init)));
        }
        deck.swap_remove(rng.below(deck.len() as u64) as usize)
    };
    (0..count).map(next).collect()
}

/// `BRICKYARD_YEAR` names events in place of the drawn ones, with commas between them.
pub fn live(init: Init) -> Result<()> {
    let seed = setting("BRICKYARD_SEED", 1)?;
    eprintln!("seed: BRICKYARD_SEED={seed}");
    let mut rng = Rng::new(seed);
    let events = match std::env::var("BRICKYARD_YEAR") {
        Ok(names) => names.split(',').map(Event::named).collect::<Result<_>>()?,
        Err(_) => draw(&mut rng, setting("BRICKYARD_YEAR_EVENTS", 3)?, init),
    };
    let mut site = Site::new(rng, init)?;
    for (number, event) in (1..).zip(events) {
        site.live_through(event).with_context(|| format!("event {number}, {event:?}"))?;
    }
    Ok(())
}

#[test]
fn the_verdict_is_true_after_each_event() -> Result<()> {
    live(Init::Played)
}
