//! Shell patterns, and Grid Engine's boolean expressions over them.

/// The characters that make a name a pattern.
pub const WILDCARDS: [char; 3] = ['*', '?', '['];
const OPERATORS: [char; 5] = ['&', '|', '!', '(', ')'];

/// Does `pattern` (`*`, `?`, `[a-z]`) match all of `text`?
pub fn matches(pattern: &str, text: &str) -> bool {
    if pattern == "*" || !pattern.contains(WILDCARDS) {
        return pattern == "*" || pattern == text;
    }
    let (p, t): (Vec<char>, Vec<char>) = (pattern.chars().collect(), text.chars().collect());
    // Where to go on when a star has to take one more character.
    let mut retry: Option<(usize, usize)> = None;
    let (mut i, mut j) = (0, 0);
    while j < t.len() {
        let step = match p.get(i) {
            Some('*') => {
                retry = Some((i + 1, j));
                i += 1;
                continue;
            }
            Some('?') => Some(1),
            Some('[') => class(&p[i..], t[j]),
            Some(c) if *c == t[j] => Some(1),
            _ => None,
        };
        match (step, retry) {
            (Some(n), _) => {
                i += n;
                j += 1;
            }
            (None, Some((after, from))) => {
                retry = Some((after, from + 1));
                (i, j) = (after, from + 1);
            }
            (None, None) => return false,
        }
    }
    p[i.min(p.len())..].iter().all(|c| *c == '*')
}

/// Length of the class at the beginning of `p` if `c` is in it.
fn class(p: &[char], c: char) -> Option<usize> {
    let end = p.iter().skip(2).position(|x| *x == ']')? + 2;
    let (negated, body) = match p.get(1) {
        Some('!' | '^') => (true, &p[2..end]),
        _ => (false, &p[1..end]),
    };
    let mut inside = false;
    let mut k = 0;
    while k < body.len() {
        if k + 2 < body.len() && body[k + 1] == '-' {
            inside |= (body[k]..=body[k + 2]).contains(&c);
            k += 3;
        } else {
            inside |= body[k] == c;
            k += 1;
        }
    }
    (inside != negated).then_some(end + 1)
}

/// Whether `text` meets an expression such as `node[1-4]&!node3`. An expression with a syntax error meets nothing.
pub fn meets(expression: &str, text: &str) -> bool {
    evaluate(expression, &|pattern| matches(pattern, text))
}

/// The value of an expression whose patterns `is_met` judges. An expression with a syntax error is false.
pub fn evaluate(expression: &str, is_met: &dyn Fn(&str) -> bool) -> bool {
    let mut parser = Parser { rest: expression, is_met };
    parser.any().is_some_and(|met| met && parser.rest.trim().is_empty())
}

/// Evaluates while it parses. `None` stands for a syntax error.
struct Parser<'a> {
    rest: &'a str,
    is_met: &'a dyn Fn(&str) -> bool,
}

impl Parser<'_> {
    fn take(&mut self, operator: char) -> bool {
        self.rest.trim_start().strip_prefix(operator).map(|rest| self.rest = rest).is_some()
    }

    fn any(&mut self) -> Option<bool> {
        let mut met = self.all()?;
        while self.take('|') {
            met |= self.all()?;
        }
        Some(met)
    }

    fn all(&mut self) -> Option<bool> {
        let mut met = self.term()?;
        while self.take('&') {
            met &= self.term()?;
        }
        Some(met)
    }

    fn term(&mut self) -> Option<bool> {
        if self.take('!') {
            return self.term().map(|met| !met);
        }
        if self.take('(') {
            let met = self.any()?;
            return self.take(')').then_some(met);
        }
        // The `!` of `[!a]` belongs to the pattern.
        let ends = |(at, char): &(usize, char)| OPERATORS.contains(char) && !self.rest[..*at].ends_with('[');
        let end = self.rest.char_indices().find(ends).map_or(self.rest.len(), |(at, _)| at);
        let pattern;
        (pattern, self.rest) = self.rest.split_at(end);
        (!pattern.trim().is_empty()).then(|| (self.is_met)(pattern.trim()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_the_shells() {
        for (pattern, text, want) in [
            ("*", "", true),
            ("a*c", "abbbc", true),
            ("a*c", "abbb", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("n[1-4]x", "n3x", true),
            ("n[1-4]x", "n5x", false),
            ("n[!1-4]", "n5", true),
            ("*ab*ab", "ababab", true),
            ("abc", "abcd", false),
            ("[", "[", false),
            ("", "", true),
            ("a**", "a", true),
        ] {
            assert_eq!(matches(pattern, text), want, "{pattern} {text}");
        }
    }

    #[test]
    fn expressions_combine_patterns() {
        for (expression, text, want) in [
            ("node[1-4]&!node3", "node2", true),
            ("node[1-4]&!node3", "node3", false),
            ("lx*|sol*", "lx-amd64", true),
            ("!(a | b)", "c", true),
            ("a|b&c", "a", true),
            ("n[!1]", "n2", true),
            ("(a", "a", false),
            ("a)", "a", false),
            ("a|", "a", false),
        ] {
            assert_eq!(meets(expression, text), want, "{expression} {text}");
        }
    }
}
