//! Parses RE2 syntax, as RE2/J accepts it, into an expression without captures.
//!
//! Only a whole topic name is ever matched, and names are ASCII without line breaks. So greed and
//! the flags `m`, `s` and `U` have no effect, and classes keep only their ASCII characters.

use std::collections::BTreeSet;

use regex_syntax::hir::{Hir, Look, Repetition};

use super::PatternError;
use super::class::{self, AsciiSet};

/// RE2's limit on the numbers in `{min,max}`.
const MAX_REPEAT: u32 = 1_000;

/// Limit on characters and operators once counted repetitions are written out.
pub(super) const MAX_SIZE: usize = 1 << 16;

/// Limit on nested operators. The compiler recurses over them.
pub(super) const MAX_DEPTH: usize = 64;

type Result<T> = std::result::Result<T, PatternError>;

struct Node {
    hir: Hir,
    size: usize,
    depth: usize,
}

impl Node {
    fn leaf(hir: Hir) -> Self {
        Self {
            hir,
            size: 1,
            depth: 0,
        }
    }

    fn checked(self) -> Result<Self> {
        match self {
            _ if self.size > MAX_SIZE => Err(PatternError::TooLarge),
            _ if self.depth > MAX_DEPTH => Err(PatternError::TooDeep),
            _ => Ok(self),
        }
    }

    /// Makes a concatenation or an alternation.
    fn join(mut nodes: Vec<Self>, join: fn(Vec<Hir>) -> Hir) -> Result<Self> {
        // Rebuilding it for each redundant pair of parentheses would take quadratic time.
        if nodes.len() == 1
            && let Some(only) = nodes.pop()
        {
            return Ok(only);
        }
        let level = usize::from(nodes.len() > 1);
        let size = nodes.iter().map(|node| node.size).sum::<usize>().max(1) + level;
        let depth = nodes.iter().map(|node| node.depth).max().unwrap_or(0) + level;
        let hir = join(nodes.into_iter().map(|node| node.hir).collect());
        Self { hir, size, depth }.checked()
    }

    fn repeat(self, min: u32, max: Option<u32>) -> Result<Self> {
        let copies = max.unwrap_or(min).max(1) as usize;
        let optional = max.map_or(1, |max| max - min) as usize;
        let hir = Hir::repetition(Repetition {
            min,
            max,
            greedy: true,
            sub: Box::new(self.hir),
        });
        let (size, depth) = (self.size * copies + optional, self.depth + 1);
        Self { hir, size, depth }.checked()
    }
}

/// The whole pattern, or a group whose `)` is still to come.
#[derive(Default)]
struct Group {
    branches: Vec<Node>,
    /// The branch that is being read.
    items: Vec<Node>,
    ignores_case: bool,
}

impl Group {
    fn end_branch(&mut self) -> Result<()> {
        let branch = Node::join(std::mem::take(&mut self.items), Hir::concat)?;
        self.branches.push(branch);
        Ok(())
    }

    fn finish(mut self) -> Result<Node> {
        self.end_branch()?;
        Node::join(self.branches, Hir::alternation)
    }
}

#[derive(Default)]
struct Parser<'a> {
    rest: &'a str,
    group: Group,
    enclosing: Vec<Group>,
    names: BTreeSet<&'a str>,
}

pub(super) fn parse(pattern: &str) -> Result<Hir> {
    let mut parser = Parser {
        rest: pattern,
        ..Parser::default()
    };
    let mut follows_repetition = false;
    while !parser.rest.is_empty() {
        let at = pattern.len() - parser.rest.len();
        follows_repetition = parser
            .step(follows_repetition)
            .map_err(|error| error.at(at))?;
    }
    if !parser.enclosing.is_empty() {
        return Err(invalid("missing )").at(pattern.len()));
    }
    Ok(parser.group.finish()?.hir)
}

fn invalid(reason: &'static str) -> PatternError {
    PatternError::Syntax { reason, at: 0 }
}

/// A decimal number without leading zeros.
fn number(text: &str) -> Option<(u32, &str)> {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = text.strip_suffix(rest)?;
    match digits.as_bytes() {
        [] | [b'0', _, ..] => None,
        _ => Some((digits.parse().unwrap_or(u32::MAX), rest)),
    }
}

/// The bounds of a leading repetition operator, and what follows it. Any other `{` is a literal.
fn repetition(text: &str) -> Option<(u32, Option<u32>, &str)> {
    match text.split_at_checked(1)? {
        ("*", rest) => Some((0, None, rest)),
        ("+", rest) => Some((1, None, rest)),
        ("?", rest) => Some((0, Some(1), rest)),
        ("{", rest) => {
            let (min, rest) = number(rest)?;
            let (max, rest) = match rest.strip_prefix(',') {
                None => (Some(min), rest),
                Some(rest) => number(rest).map_or((None, rest), |(max, rest)| (Some(max), rest)),
            };
            Some((min, max, rest.strip_prefix('}')?))
        }
        _ => None,
    }
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next();
        self.rest = chars.as_str();
        next
    }

    fn eat(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Consumes the text before `end`, and `end`.
    fn until(&mut self, end: &str) -> Option<&'a str> {
        let (text, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(text)
    }

    fn push(&mut self, hir: Hir) {
        self.group.items.push(Node::leaf(hir));
    }

    fn push_literal(&mut self, code: u32) {
        self.push(class::to_hir(class::range(
            code,
            code,
            self.group.ignores_case,
        )));
    }

    /// Reads one token. Returns whether it was a repetition operator.
    fn step(&mut self, follows_repetition: bool) -> Result<bool> {
        if let Some((min, max, rest)) = repetition(self.rest) {
            if !(min..=MAX_REPEAT).contains(&max.unwrap_or(min)) {
                return Err(invalid("repetition counts must ascend and not exceed 1000"));
            }
            self.rest = rest.strip_prefix('?').unwrap_or(rest);
            let item = self.group.items.pop().filter(|_| !follows_repetition);
            let item = item.ok_or(invalid("nothing to repeat"))?;
            self.group.items.push(item.repeat(min, max)?);
            return Ok(true);
        }
        if let Some(set) = self.class_escape()? {
            self.push(class::to_hir(set));
            return Ok(false);
        }
        match self.next().unwrap_or_default() {
            '(' => self.open_group()?,
            ')' => {
                let outer = self.enclosing.pop().ok_or(invalid("unexpected )"))?;
                let inner = std::mem::replace(&mut self.group, outer);
                self.group.items.push(inner.finish()?);
            }
            '|' => self.group.end_branch()?,
            '^' => self.push(Hir::look(Look::Start)),
            '$' => self.push(Hir::look(Look::End)),
            '.' => self.push(class::to_hir(AsciiSet::MAX)),
            '[' => {
                let set = self.bracketed_class()?;
                self.push(class::to_hir(set));
            }
            '\\' => self.escape()?,
            literal => self.push_literal(literal.into()),
        }
        Ok(false)
    }

    /// Reads what follows `(`: a capture name, flags for the group, or flags alone.
    fn open_group(&mut self) -> Result<()> {
        let mut ignores_case = self.group.ignores_case;
        if self.eat("?P<") || self.eat("?<") {
            let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
            let name = self.until(">").unwrap_or_default();
            if name.is_empty() || !name.chars().all(is_word) || !self.names.insert(name) {
                return Err(invalid("invalid or repeated group name"));
            }
        } else if self.eat("?") {
            let (mut is_setting, mut expects_flag) = (true, false);
            loop {
                match self.next() {
                    Some('i') => (ignores_case, expects_flag) = (is_setting, false),
                    Some('m' | 's' | 'U') => expects_flag = false,
                    Some('-') if is_setting => (is_setting, expects_flag) = (false, true),
                    Some(':') if !expects_flag => break,
                    Some(')') if !expects_flag => {
                        self.group.ignores_case = ignores_case;
                        return Ok(());
                    }
                    _ => return Err(invalid("unsupported flag or look-around")),
                }
            }
        }
        self.enclosing.push(std::mem::take(&mut self.group));
        self.group.ignores_case = ignores_case;
        Ok(())
    }

    /// Reads what follows a backslash outside brackets.
    fn escape(&mut self) -> Result<()> {
        let looks = [
            ("A", Look::Start),
            ("z", Look::End),
            ("b", Look::WordAscii),
            ("B", Look::WordAsciiNegate),
        ];
        if let Some((_, look)) = looks.into_iter().find(|(name, _)| self.eat(name)) {
            self.push(Hir::look(look));
        } else if self.eat("Q") {
            let quoted = self.until(r"\E");
            for literal in quoted
                .unwrap_or_else(|| std::mem::take(&mut self.rest))
                .chars()
            {
                self.push_literal(literal.into());
            }
        } else {
            let code = self.escaped_character().ok_or(invalid("invalid escape"))?;
            self.push_literal(code);
        }
        Ok(())
    }

    /// The code point that the text after a backslash stands for.
    fn escaped_character(&mut self) -> Option<u32> {
        let is_octal = |c: char| c.is_digit(8);
        Some(match self.next()? {
            // A lone digit other than zero would be a backreference.
            first @ '0'..='7' if first == '0' || self.rest.starts_with(is_octal) => {
                let mut code = first.to_digit(8)?;
                for _ in 0..2 {
                    if self.rest.starts_with(is_octal) {
                        code = code * 8 + self.next()?.to_digit(8)?;
                    }
                }
                code
            }
            'x' if self.eat("{") => {
                let digits = self.until("}").filter(|text| !text.starts_with('+'))?;
                let code = u32::from_str_radix(digits, 16).ok()?;
                (code <= char::MAX.into()).then_some(code)?
            }
            'x' => self.next()?.to_digit(16)? * 16 + self.next()?.to_digit(16)?,
            'a' => 0x07,
            't' => 0x09,
            'n' => 0x0a,
            'v' => 0x0b,
            'f' => 0x0c,
            'r' => 0x0d,
            other => (!other.is_ascii_alphanumeric()).then_some(other)?.into(),
        })
    }

    /// Reads a class such as `\d`, `\PL` or `\p{Greek}`, if one comes next.
    fn class_escape(&mut self) -> Result<Option<AsciiSet>> {
        let Some((r"\", rest)) = self.rest.split_at_checked(1) else {
            return Ok(None);
        };
        let Some((kind @ ("d" | "D" | "s" | "S" | "w" | "W" | "p" | "P"), rest)) =
            rest.split_at_checked(1)
        else {
            return Ok(None);
        };
        self.rest = rest;
        let mut is_negated = kind.starts_with(char::is_uppercase);
        let set = if kind.eq_ignore_ascii_case("p") {
            let name = if self.eat("{") {
                is_negated ^= self.eat("^");
                self.until("}")
            } else {
                self.next().and(rest.get(..1))
            };
            name.and_then(|name| class::unicode(name, self.group.ignores_case))
        } else {
            class::perl(kind)
        };
        let set = set.ok_or(invalid("unknown Unicode category or script"))?;
        Ok(Some(if is_negated { !set } else { set }))
    }

    /// Reads a class such as `[:alpha:]`, if one comes next.
    fn posix_class(&mut self) -> Result<Option<AsciiSet>> {
        if !self.rest.starts_with("[:") {
            return Ok(None);
        }
        let Some(name) = self.until(":]") else {
            return Ok(None);
        };
        let name = name.strip_prefix("[:").unwrap_or_default();
        let negated = name.strip_prefix('^');
        let set = class::posix(negated.unwrap_or(name), self.group.ignores_case);
        let set = set.ok_or(invalid("unknown POSIX class"))?;
        Ok(Some(if negated.is_some() { !set } else { set }))
    }

    /// Reads what follows `[`. Classes do not nest and have no set operators.
    fn bracketed_class(&mut self) -> Result<AsciiSet> {
        let is_negated = self.eat("^");
        let mut set = self.class_item()?;
        while !self.eat("]") {
            set |= self.class_item()?;
        }
        Ok(if is_negated { !set } else { set })
    }

    fn class_item(&mut self) -> Result<AsciiSet> {
        if let Some(set) = self.posix_class()? {
            return Ok(set);
        }
        if let Some(set) = self.class_escape()? {
            return Ok(set);
        }
        let low = self.class_character()?;
        let is_range = !self.rest.starts_with("-]") && self.eat("-");
        let high = if is_range {
            self.class_character()?
        } else {
            low
        };
        if high < low {
            return Err(invalid("a range in the class descends"));
        }
        Ok(class::range(low, high, self.group.ignores_case))
    }

    fn class_character(&mut self) -> Result<u32> {
        match self.next().ok_or(invalid("missing ]"))? {
            '\\' => self
                .escaped_character()
                .ok_or(invalid("invalid escape in the class")),
            literal => Ok(literal.into()),
        }
    }
}
