//! Puts a client's text into messages and commands.

/// Long enough for any valid topic name.
const MAX_BYTES: usize = 250;

/// Truncates `text`, which may be as large as a whole request.
pub fn quote(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_BYTES);
    match text.get(..end) {
        Some(beginning) if end < text.len() => format!("{beginning}..."),
        _ => text.to_owned(),
    }
}

/// The word as a shell must get it.
pub fn shell_word(word: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(word);
    quoted.unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated() {
        let name = "x".repeat(MAX_BYTES);
        assert_eq!(quote(&name), name);
        assert_eq!(quote(&format!("{name}y")), format!("{name}..."));
        let wide = "ü".repeat(MAX_BYTES);
        assert_eq!(quote(&wide), format!("{}...", "ü".repeat(MAX_BYTES / 2)));
        assert_eq!(quote(""), "");
    }
}
