//! RE2's character classes, reduced to the ASCII characters that topic names are made of.

use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, Hir, HirKind};

/// Bit `n` is set if the class contains the character with code `n`.
pub(super) type AsciiSet = u128;

const UPPER: AsciiSet = ((1 << 26) - 1) << b'A';
const LOWER: AsciiSet = UPPER << (b'a' - b'A');

/// The Kelvin sign and the long s, whose other cases are ASCII.
const FOLD_TO_ASCII: [(u32, u8); 2] = [(0x212a, b'k'), (0x17f, b's')];

/// The code points from `low` to `high`.
pub(super) fn range(low: u32, high: u32, ignores_case: bool) -> AsciiSet {
    let from = |code: u32| AsciiSet::MAX.checked_shl(code).unwrap_or(0);
    let mut set = from(low) & !from(high + 1);
    if ignores_case {
        for (code, letter) in FOLD_TO_ASCII {
            set |= AsciiSet::from((low..=high).contains(&code)) << letter;
        }
        set |= ((set & UPPER) << (b'a' - b'A')) | ((set & LOWER) >> (b'a' - b'A'));
    }
    set
}

/// The class of `\d`, `\s` or `\w`, given the letter in either case.
pub(super) fn perl(letter: &str) -> Option<AsciiSet> {
    match letter {
        "d" | "D" => posix("digit", false),
        "w" | "W" => posix("word", false),
        // Differs from RE2's only in the vertical tab, which no name contains.
        _ => posix("space", false),
    }
}

/// The class of `[:name:]`.
pub(super) fn posix(name: &str, ignores_case: bool) -> Option<AsciiSet> {
    regex_syntax::ast::ClassAsciiKind::from_name(name)?;
    look_up(&format!("[[:{name}:]]"), ignores_case)
}

/// The class of `\p{name}`: a general category of one or two letters, a script, or `Any`.
pub(super) fn unicode(name: &str, ignores_case: bool) -> Option<AsciiSet> {
    let is_name = |c: char| c.is_ascii_alphabetic() || c == '_';
    if !name.starts_with(char::is_uppercase) || !name.chars().all(is_name) {
        return None;
    }
    let property = match name {
        "Any" => return Some(AsciiSet::MAX),
        // Surrogates, for which the crate has no table.
        "Cs" => return Some(0),
        _ if name.len() <= 2 && name != "Yi" => "gc",
        _ => "sc",
    };
    look_up(&format!(r"\p{{{property}={name}}}"), ignores_case)
}

/// Takes a class from the tables of `regex_syntax`.
fn look_up(class: &str, ignores_case: bool) -> Option<AsciiSet> {
    let hir = regex_syntax::parse(class).ok()?;
    // The categories that consist of one character are not ASCII.
    let HirKind::Class(Class::Unicode(class)) = hir.kind() else {
        return Some(0);
    };
    let ranges = class.iter();
    let sets = ranges.map(|each| range(each.start().into(), each.end().into(), ignores_case));
    Some(sets.fold(0, |all, set| all | set))
}

pub(super) fn to_hir(mut set: AsciiSet) -> Hir {
    let runs = std::iter::from_fn(|| {
        let low = set.trailing_zeros();
        let high = low + set.checked_shr(low)?.trailing_ones() - 1;
        set &= !range(low, high, false);
        Some(ClassBytesRange::new(
            low.try_into().ok()?,
            high.try_into().ok()?,
        ))
    });
    Hir::class(Class::Bytes(ClassBytes::new(runs)))
}
