use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::fuzz::fuzz_subscription_pattern;

#[test]
fn accepts_re2_syntax() {
    for (pattern, selected, other) in [
        (r"orders\.[\w-.]+", "orders.eu-1", "orders"),
        (r"[\d-_]+", "1-_", "A"),
        (r"\Qa.b\E+", "a.bb", "a-b"),
        (r"a\Q.*\E|\Qb.", "b.", "ab"),
        (r"\pL\p{Nd}\P{Lu}\p{^Ll}", "a1aA", "a1AA"),
        (r"\p{Latin}+|\p{Greek}|\p{Yi}|\p{Cs}|\p{Zl}", "ab", "1"),
        (r"[\p{Pd}\p{Pc}]\p{Any}\P{^Common}", "_a1", ".a1"),
        (r"a{,2}|a{x}|{|a{01}|a{1, 2}|b}|]|b", "b", "a"),
        (r"a{2}b{1,}c{0,1}?", "aabb", "abb"),
        (r"[]a][^]a][a-][--.]", "ab-.", "aa-."),
        (r"[a&&b][a~~b][[a]", "aba", "cba"),
        (r"[a[b]]?", "b", "c"),
        (r"[[:alpha:]][[:^digit:]][:alpha:]", "x-p", "x-x"),
        (r"\141\x62\x{0063}\55\_\.\0?\<?\é?", "abc-_.", "abc"),
        (r"(?i)a(?-i)b(?i:c|d)e", "AbDe", "AbDE"),
        (r"(a(?i)b|c)d", "Cd", "CD"),
        (r"(?i)[^k]\x{17f}[[:upper:]]\p{Lu}", "aSaa", "KSaa"),
        (r"(?msU)(?)(?ii)^\Aa\b-\B-$\z", "a--", "a-"),
        (r"(?P<1st>a)(?<second>b)", "ab", "a"),
        (r"^*(|a)()b$+", "ab", "aab"),
        (r"(^a.*)|(^b)", "a.x", "b.x"),
        (r"a|ab", "ab", "abc"),
        (r"[^\x00-\x{10FFFF}]|\x{d800}|\D\S\W", "aa-", "aaa"),
    ] {
        let mut compiled = Pattern::compile(pattern).unwrap_or_else(|e| panic!("{pattern}: {e}"));
        assert!(compiled.is_match(selected), "{pattern}");
        assert!(!compiled.is_match(other), "{pattern}");
    }
}

#[test]
fn rejects_what_re2_rejects() {
    let patterns = r"( a)(b [a [] [b-a] [a-\d] [\b] [[:foo:]] * a|+ (?i)* a** a*+ a{2}{3} a{1001} a{2,1}
        a{99999999999} \ \1 \8 \e \Z \C \E \u0061 \x6 \x{} \x{+1} \x{110000} \p \p{L \p{Foo} \p{greek}
        \p{Alphabetic} \p{sc=Greek} (?x)a (?u)a (?-)a (?i-:a) (?=a) (?<=a) (?<!a) (?P<>a) (?P<a.b>a)
        (?P<n>a)(?P<n>b) (?P=n)";
    for pattern in patterns.split_whitespace() {
        let error = Pattern::compile(pattern).err();
        assert!(
            matches!(error, Some(PatternError::Syntax { .. })),
            "{pattern}"
        );
    }
    let error = Pattern::compile("ab[c").err().unwrap();
    assert_eq!(error.to_string(), "missing ] at byte 2");
}

#[test]
fn size_and_depth_are_bounded() {
    let mut captures = Pattern::compile(&"(a?)".repeat(5_000)).unwrap();
    assert!(captures.is_match("aaa"));
    assert!(captures.dfa.get_nfa().memory_usage() + captures.cache.memory_usage() < 2 << 20);
    let nested = |depth| format!("{}a{}", "(b|".repeat(depth), ")+".repeat(depth));
    let deepest = Pattern::compile(&nested(syntax::MAX_DEPTH / 2));
    assert!(deepest.unwrap().is_match("ba"));
    for (pattern, error) in [
        ("((a{1000}){1000}){1000}".to_owned(), PatternError::TooLarge),
        ("((){1000}){1000}".to_owned(), PatternError::TooLarge),
        (
            format!("({}){{1000}}", "ab|".repeat(100)),
            PatternError::TooLarge,
        ),
        (".{1000}".repeat(100), PatternError::TooLarge),
        (nested(syntax::MAX_DEPTH / 2 + 1), PatternError::TooDeep),
        (format!("a{}", "*(?i)".repeat(1_000)), PatternError::TooDeep),
    ] {
        assert_eq!(Pattern::compile(&pattern).err(), Some(error));
    }
}

#[test]
fn random_patterns_agree_with_another_engine() {
    let tokens: Vec<_> = "a b A - . * + ? | ( ) ( ) ^ $ (?i) (?:"
        .split(' ')
        .collect();
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..sq_sim::test_scale(500, 10_000) {
        let length = rng.random_range(1..8);
        let tokens = (0..length).map(|_| tokens[rng.random_range(0..tokens.len())]);
        fuzz_subscription_pattern(&tokens.collect::<String>());
    }
}
