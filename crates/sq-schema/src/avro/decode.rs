//! Prints an Avro record as JSON. Every value prints something, so the output's limit bounds the work.

use super::logical::Time;
use super::schema::{Named, Schema, Type, is_tagged};
use crate::error::{Result, ensure, error};
use crate::limits::{MAX_DECODED_BYTES, descend};
use crate::output::Output;
use crate::wire::{long, take, take_array};

pub(crate) fn decode(schema: &Schema, input: &[u8], is_framed: bool) -> Result<Output> {
    let mut decoder = Decoder {
        schema,
        input,
        out: Output::default(),
    };
    if let Some(binary) = schema.as_bytes().filter(|_| is_framed) {
        binary.print(input, &mut decoder.out)?;
    } else {
        decoder.value(&schema.root, 0)?;
        decoder.out.warn_of_spare_bytes(decoder.input.len());
    }
    Ok(decoder.out)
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
                [byte] => {
                    self.out.warn(|| error!("{byte} is not a boolean"));
                    self.out.value(byte)
                }
            },
            Type::Int(time) | Type::Long(time) => self.integer(kind, *time),
            Type::Float => self
                .out
                .float(f32::from_le_bytes(take_array(&mut self.input)?)),
            Type::Double => self
                .out
                .float(f64::from_le_bytes(take_array(&mut self.input)?)),
            Type::Bytes(binary) => binary.print(self.bytes()?, &mut self.out),
            Type::String | Type::Uuid => {
                let bytes = self.bytes()?;
                self.out.string(bytes)
            }
            Type::Array(item) => self.blocks(item, false, descend(depth)?),
            Type::Map(item) => self.blocks(item, true, descend(depth)?),
            Type::Union(branches) => self.union(branches, depth),
            Type::Named(name) => self.named(self.schema.named(name)?, depth),
        }
    }

    fn integer(&mut self, kind: &Type, time: Option<Time>) -> Result<()> {
        let value = long(&mut self.input)?;
        if matches!(kind, Type::Int(_)) && i32::try_from(value).is_err() {
            self.out.warn(|| error!("{value} does not fit an int"));
        }
        match time.and_then(|time| time.format(value)) {
            Some(text) => self.out.value(text),
            None => self.out.value(value),
        }
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let len = long(&mut self.input)?;
        take(&mut self.input, len)
    }

    fn choose<'s, T>(&mut self, choices: &'s [T]) -> Result<(i64, Option<&'s T>)> {
        let index = long(&mut self.input)?;
        let choice = usize::try_from(index)
            .ok()
            .and_then(|index| choices.get(index));
        Ok((index, choice))
    }

    fn union(&mut self, branches: &[Type], depth: usize) -> Result<()> {
        let (index, branch) = self.choose(branches)?;
        let branch = branch.ok_or_else(|| error!("the union has no index {index}"))?;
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
            Named::Enum(symbols) => match self.choose(symbols)? {
                (_, Some(symbol)) => self.out.value(symbol),
                (index, None) => {
                    self.out.warn(|| error!("the enum has no index {index}"));
                    self.out.value(index)
                }
            },
            Named::Fixed(size, binary) => {
                binary.print(take(&mut self.input, *size)?, &mut self.out)
            }
            Named::Record(fields) => {
                let depth = descend(depth)?;
                self.out.raw("{")?;
                for field in fields {
                    let mark = self.out.mark();
                    self.out.key(&field.name)?;
                    self.value(&field.kind, depth)
                        .map_err(|why| why.at(&field.name))?;
                    self.out.locate(mark, &field.name);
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
                    let key = self.bytes()?;
                    self.out.key(crate::wire::utf8(key)?)?;
                } else {
                    self.out.item()?;
                }
                self.value(item, depth)?;
            }
        }
    }
}
