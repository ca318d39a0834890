//! Describes to MPICH which ranks share a host. The client repeats the pattern until every rank has a host.

use std::collections::HashMap;

use crate::plan::Plan;

pub const KEY: &str = "PMI_process_mapping";
/// The longest value that MPICH can read in PMI-1.
const TEXT_BYTES_MAX: usize = 670;

/// `hosts` hosts from `first` on get `ranks` consecutive ranks each.
struct Block {
    first: usize,
    hosts: usize,
    ranks: usize,
}

/// Returns `None` if the text would be too long. MPICH then exchanges the hosts' names.
pub fn of(plan: &Plan) -> Option<String> {
    // The client expects the hosts to be numbered in the order of their first ranks.
    let mut numbers = HashMap::new();
    let mut hosts = Vec::new();
    for rank in 0..plan.size() {
        let next = numbers.len();
        hosts.push(*numbers.entry(plan.host_of(rank)?).or_insert(next));
    }
    let patterns = [&hosts[..], &hosts[..period(&hosts)]];
    patterns.into_iter().map(text).find(|text| text.len() <= TEXT_BYTES_MAX)
}

fn text(hosts: &[usize]) -> String {
    let mut blocks: Vec<Block> = Vec::new();
    for run in hosts.chunk_by(|a, b| a == b) {
        match blocks.last_mut() {
            Some(last) if last.first + last.hosts == run[0] && last.ranks == run.len() => last.hosts += 1,
            _ => blocks.push(Block { first: run[0], hosts: 1, ranks: run.len() }),
        }
    }
    let block = |Block { first, hosts, ranks }: &Block| format!(",({first},{hosts},{ranks})");
    format!("(vector{})", blocks.iter().map(block).collect::<String>())
}

/// The length of the shortest prefix whose repetition gives the whole.
fn period(hosts: &[usize]) -> usize {
    (1..hosts.len()).find(|length| hosts.starts_with(&hosts[*length..])).unwrap_or(hosts.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_distribution_has_its_pattern() {
        let even: Vec<u32> = (0..1001).step_by(2).collect();
        let odd: Vec<u32> = (1..1001).step_by(2).collect();
        let (squares, others): (Vec<u32>, Vec<u32>) =
            (0..10_000).partition(|rank: &u32| rank.isqrt().pow(2) == *rank);
        let cases: [(&[&[u32]], _); 5] = [
            (&[&[0, 1], &[2, 3], &[4]], Some("(vector,(0,2,2),(2,1,1))")),
            (&[&[1], &[0, 2]], Some("(vector,(0,2,1),(0,1,1))")),
            (&[&[0, 1, 2]], Some("(vector,(0,1,3))")),
            (&[&even, &odd], Some("(vector,(0,2,1))")),
            (&[&squares, &others], None),
        ];
        for (hosts, expected) in cases {
            assert_eq!(of(&Plan::of(hosts)).as_deref(), expected);
        }
    }
}
