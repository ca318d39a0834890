//! The nodes' lines in `/etc/hosts`.

use crate::inventory::Node;

const BEGIN: &str = "# BEGIN Brickyard's nodes. `brickyard node` replaces these lines.";
const END: &str = "# END Brickyard's nodes.";

/// One line for each node.
pub fn lines<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    nodes.into_iter().map(|node| format!("{} {}\n", node.address, node.name)).collect()
}

/// The text of a hosts file with the block of these nodes in place of the old block.
pub fn merge(old: &str, nodes: &[Node]) -> String {
    let block = format!("{BEGIN}\n{}{END}\n", lines(nodes));
    // Without its end, a block could be followed by anybody's lines, so those stay.
    let parts = old.rsplit_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    match parts {
        Some((before, after)) => format!("{before}{block}{}", after.strip_prefix('\n').unwrap_or(after)),
        None if old.is_empty() || old.ends_with('\n') => format!("{old}{block}"),
        None => format!("{old}\n{block}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inventory::tests::node;

    #[test]
    fn only_the_block_is_replaced() {
        let first = merge("127.0.0.1 localhost", &[node(1), node(2)]) + "10.9.9.9 printer\n";
        let second = merge(&first, &[node(2)]);
        assert_eq!(second, format!("127.0.0.1 localhost\n{BEGIN}\n10.0.0.2 n2\n{END}\n10.9.9.9 printer\n"));
        let damaged = second.replace(END, "");
        assert!(merge(&merge(&damaged, &[]), &[]).contains("printer"));
    }
}
