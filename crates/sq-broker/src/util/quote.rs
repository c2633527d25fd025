//! What a client sent, where an error or a line of the log repeats it.

/// The most that is repeated, in bytes. The name of every topic there can be has room.
const MOST_BYTES: usize = 250;

/// A client's text for a message; of a long one, its beginning. It may be as long as a request, and a message is copied
/// several times on its way.
pub(crate) fn quote(text: &str) -> String {
    let end = text.floor_char_boundary(MOST_BYTES);
    match text.get(..end) {
        Some(beginning) if end < text.len() => format!("{beginning}..."),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_long_text_the_beginning_is_repeated() {
        let name = "x".repeat(MOST_BYTES);
        assert_eq!(quote(&name), name);
        assert_eq!(quote(&format!("{name}y")), format!("{name}..."));
        let wide = "ü".repeat(MOST_BYTES);
        assert_eq!(quote(&wide), format!("{}...", "ü".repeat(MOST_BYTES / 2)));
        assert_eq!(quote(""), "");
    }
}
