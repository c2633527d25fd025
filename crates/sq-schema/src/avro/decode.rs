//! Prints an Avro record as JSON. Every value prints something, so the output's limit bounds the work.

use super::logical::Time;
use super::schema::{Named, Schema, Type, is_tagged};
use crate::error::{Result, ensure, error};
use crate::limits::{MAX_DECODED_BYTES, descend};
use crate::output::Output;
use crate::wire::{long, take, take_array, utf8};

pub(crate) fn decode(schema: &Schema, input: &[u8], is_framed: bool) -> Result<String> {
    let mut decoder = Decoder {
        schema,
        input,
        out: Output::default(),
    };
    if is_framed && schema.is_bytes() {
        decoder.out.bytes(input)?;
    } else {
        decoder.value(&schema.root, 0)?;
        let used = input.len() - decoder.input.len();
        ensure!(
            used == input.len(),
            "the schema covers only {used} of the {} bytes",
            input.len()
        );
    }
    decoder.out.finish()
}

struct Decoder<'a> {
    schema: &'a Schema,
    input: &'a [u8],
    out: Output,
}

impl<'a> Decoder<'a> {
    fn value(&mut self, kind: &Type, depth: usize) -> Result<()> {
        match kind {
            Type::Null => self.out.raw("null"),
            Type::Boolean => match take_array(&mut self.input)? {
                [byte @ 0..=1] => self.out.value(byte == 1),
                [byte] => Err(error!("{byte} is not a boolean")),
            },
            Type::Int(time) | Type::Long(time) => self.integer(kind, *time),
            Type::Float => self
                .out
                .float(f32::from_le_bytes(take_array(&mut self.input)?)),
            Type::Double => self
                .out
                .float(f64::from_le_bytes(take_array(&mut self.input)?)),
            Type::Bytes(binary) => binary.print(self.bytes()?, &mut self.out),
            Type::String => {
                let text = utf8(self.bytes()?)?;
                self.out.value(text)
            }
            Type::Array(item) => self.blocks(item, false, descend(depth)?),
            Type::Map(item) => self.blocks(item, true, descend(depth)?),
            Type::Union(branches) => self.union(branches, depth),
            Type::Named(name) => self.named(self.schema.named(name)?, depth),
        }
    }

    fn integer(&mut self, kind: &Type, time: Option<Time>) -> Result<()> {
        let value = long(&mut self.input)?;
        ensure!(
            matches!(kind, Type::Long(_)) || i32::try_from(value).is_ok(),
            "{value} does not fit an int"
        );
        match time.and_then(|time| time.format(value)) {
            Some(text) => self.out.value(text),
            None => self.out.value(value),
        }
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let len = long(&mut self.input)?;
        take(&mut self.input, len)
    }

    fn choose<'s, T>(&mut self, choices: &'s [T], what: &str) -> Result<&'s T> {
        let index = long(&mut self.input)?;
        let choice = usize::try_from(index)
            .ok()
            .and_then(|index| choices.get(index));
        choice.ok_or_else(|| error!("the {what} has no index {index}"))
    }

    fn union(&mut self, branches: &[Type], depth: usize) -> Result<()> {
        let branch = self.choose(branches, "union")?;
        if matches!(branch, Type::Null) || !is_tagged(branches) {
            return self.value(branch, depth);
        }
        self.out.raw("{")?;
        self.out.key(branch.name())?;
        self.value(branch, descend(depth)?)?;
        self.out.raw("}")
    }

    fn named(&mut self, named: &Named, depth: usize) -> Result<()> {
        match named {
            Named::Enum(symbols) => {
                let symbol = self.choose(symbols, "enum")?;
                self.out.value(symbol)
            }
            Named::Fixed(size, binary) => {
                binary.print(take(&mut self.input, *size)?, &mut self.out)
            }
            Named::Record(fields) => {
                let depth = descend(depth)?;
                self.out.raw("{")?;
                for field in fields {
                    self.out.key(&field.name)?;
                    self.value(&field.kind, depth)
                        .map_err(|why| why.at(&field.name))?;
                }
                self.out.raw("}")
            }
        }
    }

    fn blocks(&mut self, item: &Type, is_map: bool, depth: usize) -> Result<()> {
        self.out.raw(if is_map { "{" } else { "[" })?;
        loop {
            let count = long(&mut self.input)?;
            match count {
                0 => return self.out.raw(if is_map { "}" } else { "]" }),
                // The block's size follows, for readers that skip it.
                ..0 => _ = long(&mut self.input)?,
                _ => {}
            }
            let count = count.unsigned_abs();
            ensure!(
                count <= MAX_DECODED_BYTES as u64 / 2,
                "{count} items are too many"
            );
            for _ in 0..count {
                if is_map {
                    let key = utf8(self.bytes()?)?;
                    self.out.key(key)?;
                } else {
                    self.out.item()?;
                }
                self.value(item, depth)?;
            }
        }
    }
}
