//! Parses one `.proto` file. protox-parse bounds nesting, but not memory.

use base64::prelude::{BASE64_STANDARD, Engine};
use logos::Logos;
use prost::Message;
use prost_reflect::prost_types::{DescriptorProto, FileDescriptorProto};

use crate::error::{Error, Result, ensure, error};
use crate::limits::check_name;

/// Enough for about 15,000 fields.
const MAX_TOKENS: usize = 100_000;
/// Two bytes of a descriptor can take over 200 in memory.
const MAX_DESCRIPTOR_BYTES: usize = 256 << 10;

pub(super) fn parse(text: &str) -> Result<FileDescriptorProto> {
    // Some clients register a descriptor in base64, and some registries return it as it is.
    if let Ok(bytes) = BASE64_STANDARD.decode(text) {
        ensure!(
            bytes.len() <= MAX_DESCRIPTOR_BYTES,
            "the descriptor is larger than {MAX_DESCRIPTOR_BYTES} bytes"
        );
        return FileDescriptorProto::decode(bytes.as_slice()).map_err(Error::new);
    }
    let text = simplify(text)?;
    let mut file = protox_parse::parse("", &text).map_err(|why| {
        at_line(
            &text,
            why.span().map_or(text.len(), |span| span.start),
            Error::new(why),
        )
    })?;
    put_map_entries_last(&mut file.message_type);
    Ok(file)
}

/// Confluent's message indexes count only the messages that the text declares.
fn put_map_entries_last(messages: &mut [DescriptorProto]) {
    messages.sort_by_key(|message| {
        message
            .options
            .as_ref()
            .and_then(|options| options.map_entry)
    });
    for message in messages {
        put_map_entries_last(&mut message.nested_type);
    }
}

fn at_line(text: &str, offset: usize, why: Error) -> Error {
    why.context(format!(
        "line {}",
        text.get(..offset).unwrap_or(text).split('\n').count()
    ))
}

#[derive(Logos, Clone, Copy, PartialEq)]
enum Token {
    #[regex(r"[ \t\r\n\x0b\x0c]+")]
    #[regex(r"(//|#)[^\n]*", allow_greedy = true)]
    #[regex(r"/\*[^*]*\*+([^/*][^*]*\*+)*/")]
    Space,
    #[regex(r#""([^"\\\n]|\\[^\n])*""#)]
    #[regex(r"'([^'\\\n]|\\[^\n])*'")]
    #[regex(r"[A-Za-z0-9_]+")]
    #[regex(r"[-+.,:;=/<>(){}\[\]]")]
    Text,
    #[token("/*")]
    OpenComment,
}

/// Bounds the tokens, and what the parser copies many times: the name after `extend`, and the
/// options after `extensions`. Those options and all comments are removed, but not their lines.
fn simplify(text: &str) -> Result<String> {
    let (mut lexer, mut out) = (Token::lexer(text), String::new());
    let (mut count, mut previous, mut extendee_bytes) = (0, "", None);
    let (mut in_ranges, mut brackets) = (false, 0_usize);
    while let Some(token) = lexer.next() {
        let word = lexer.slice();
        match token {
            Ok(Token::Text) => count += 1,
            Ok(Token::Space) => {
                out.push(' ');
                out.extend(word.matches('\n'));
                continue;
            }
            _ => {
                let why = error!("an invalid character, or a string or comment without an end");
                return Err(at_line(text, lexer.span().start, why));
            }
        }
        ensure!(
            count <= MAX_TOKENS,
            "the file has more than {MAX_TOKENS} tokens"
        );
        ensure!(
            (count, word) != (1, "edition"),
            "sq reads proto2 and proto3, but no editions"
        );
        // The parser refuses these too, but blames a group's name.
        let is_bad_import = matches!(previous, "import" | "public" | "weak") && word.contains("./");
        ensure!(
            !is_bad_import,
            "the import {word} must be a path without `.` or `..`"
        );
        if brackets > 0 || (in_ranges && word == "[") {
            brackets = brackets + usize::from(word == "[") - usize::from(word == "]");
            out.push(' ');
            continue;
        }
        extendee_bytes = match (word, extendee_bytes) {
            ("{" | ";" | "=", _) => None,
            (_, Some(len)) => Some(check_name(len + word.len())?),
            (_, None) => (word == "extend").then_some(0),
        };
        in_ranges |=
            previous == "extensions" && word.starts_with(|c: char| c.is_ascii_digit() || c == '-');
        in_ranges &= word != ";";
        previous = word;
        out.push_str(word);
    }
    Ok(out)
}
