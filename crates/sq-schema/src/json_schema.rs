//! Validates a record against a JSON Schema before it is written.

use boon::{
    CompileError, Compiler, Draft, ErrorKind, SchemaIndex, Schemas, UrlLoader, ValidationError,
};
use serde_json::Value;

use crate::error::{Error, Result, ensure, error};
use crate::json::Json;
use crate::sources::Sources;

const ROOT_URL: &str = "sq:///";

/// boon recurses without a limit. This is well above what one of its levels takes unoptimized.
const LEVEL_STACK_BYTES: usize = 16 << 10;
/// The levels that fit the caller's stack.
const INLINE_LEVELS: usize = 64;
/// Covers the check of the deepest schema against its metaschema.
const COMPILE_LEVELS: usize = 4096;
const MAX_LEVELS: usize = 100_000;

/// The keywords that apply another schema to the same value.
const IN_PLACE: [&str; 10] = [
    "$ref",
    "$dynamicRef",
    "$recursiveRef",
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    "if",
    "dependencies",
    "dependentSchemas",
];

/// The other keywords that only a schema is likely to have.
const KEYWORDS: &str = "$schema $defs definitions type enum const format properties patternProperties \
    additionalProperties unevaluatedProperties propertyNames required dependentRequired minProperties maxProperties items \
    prefixItems unevaluatedItems contains minItems maxItems uniqueItems minimum maximum exclusiveMinimum \
    exclusiveMaximum multipleOf minLength maxLength pattern";
const ANNOTATIONS: [&str; 6] = [
    "$id",
    "$comment",
    "title",
    "description",
    "default",
    "examples",
];

/// Whether the JSON has a keyword that checks something, or plainly means to check nothing.
pub(crate) fn is_schema(json: &Json<'_>) -> bool {
    let Json::Object(members) = json else {
        return matches!(json, Json::Bool(_));
    };
    let mut keywords = KEYWORDS.split(' ').chain(IN_PLACE);
    keywords.any(|keyword| json.get(keyword).is_some())
        || members
            .iter()
            .all(|(name, _)| ANNOTATIONS.contains(&&**name))
}

pub(crate) struct Validator {
    schemas: Schemas,
    root: SchemaIndex,
    /// boon stops at a cycle, so it passes each such keyword at most once per level of the record.
    in_place_keywords: usize,
}

impl Validator {
    pub(crate) fn new(sources: &Sources) -> Result<Self> {
        with_stack(COMPILE_LEVELS, || Self::compile(sources))
    }

    fn compile(sources: &Sources) -> Result<Self> {
        let root = Json::parse(&sources.root)?.to_value()?;
        let (mut in_place_keywords, mut references) = (count_in_place(&root), Vec::new());
        for (name, text) in &sources.references {
            let schema = Json::parse(text)
                .map_err(|why| why.context(name))?
                .to_value()?;
            in_place_keywords += count_in_place(&schema);
            references.push((name.clone(), schema));
        }
        let (mut compiler, mut schemas) = (Compiler::new(), Schemas::new());
        // Confluent's default.
        compiler.set_default_draft(Draft::V7);
        // The default loader reads files.
        compiler.use_loader(Box::new(References {
            schemas: references,
            loads: 0.into(),
        }));
        compiler.add_resource(ROOT_URL, root).map_err(explain)?;
        let root = compiler.compile(ROOT_URL, &mut schemas).map_err(explain)?;
        Ok(Self {
            schemas,
            root,
            in_place_keywords,
        })
    }

    pub(crate) fn check(&self, value: &Value) -> Result<()> {
        with_stack((self.in_place_keywords + 1) * depth(value), || {
            let failure = self.schemas.validate(value, self.root).err();
            let Some(cause) = failure.as_ref().and_then(root_cause) else {
                return Ok(());
            };
            let pointer = cause.instance_location.to_string();
            Err(Error::new(&cause.kind).at(pointer.trim_start_matches('/').replace('/', ".")))
        })
    }
}

/// The failure that is deepest in the record. `None` if all are due to rounding: boon divides
/// doubles, so it takes 19.99 for no multiple of 0.01.
fn root_cause<'a, 's, 'v>(
    failure: &'a ValidationError<'s, 'v>,
) -> Option<&'a ValidationError<'s, 'v>> {
    let real: Vec<_> = failure.causes.iter().filter_map(root_cause).collect();
    let excused = failure.causes.len() - real.len();
    let is_valid = match &failure.kind {
        ErrorKind::MultipleOf { got, want } if want.is_f64() => {
            let quotient = got
                .as_f64()
                .zip(want.as_f64())
                .map_or(f64::NAN, |(got, want)| got / want);
            (quotient - quotient.round()).abs() <= 2.0 * f64::EPSILON * quotient.abs()
        }
        ErrorKind::AnyOf | ErrorKind::Contains => excused > 0,
        ErrorKind::OneOf(None) => excused == 1,
        ErrorKind::Group
        | ErrorKind::Schema { .. }
        | ErrorKind::Reference { .. }
        | ErrorKind::AllOf => excused > 0 && real.is_empty(),
        _ => false,
    };
    let deepest = real
        .into_iter()
        .max_by_key(|cause| cause.instance_location.tokens.len());
    (!is_valid).then_some(deepest.unwrap_or(failure))
}

fn explain(failure: CompileError) -> Error {
    match failure {
        CompileError::LoadUrlError { url, src } => error!(
            "the schema refers to {}: {src}",
            url.trim_start_matches(ROOT_URL)
        ),
        other => error!(
            "invalid JSON Schema: {}",
            format!("{other:#}").replace(ROOT_URL, "schema")
        ),
    }
}

struct References {
    schemas: Vec<(String, Value)>,
    loads: std::cell::Cell<usize>,
}

impl UrlLoader for References {
    /// A reference's name is the `$ref` as it was written, and `url` is that made absolute.
    fn load(&self, url: &str) -> Result<Value, Box<dyn std::error::Error>> {
        let found = self.schemas.iter().filter(|(name, schema)| {
            let name = name
                .split('#')
                .next()
                .unwrap_or_default()
                .trim_start_matches(['.', '/']);
            url.strip_suffix(name)
                .is_some_and(|base| base.is_empty() || base.ends_with('/'))
                || schema.get("$id").and_then(Value::as_str) == Some(url)
        });
        let found = found.max_by_key(|(name, _)| name.len());
        let (_, schema) =
            found.ok_or("sq follows only references that are stored in the registry")?;
        // A cycle through a relative path makes a longer URL each time.
        self.loads.update(|loads| loads + 1);
        if self.loads.get() > 4 * self.schemas.len() {
            return Err("its references resolve to too many URLs; give each an $id".into());
        }
        Ok(schema.clone())
    }
}

fn count_in_place(schema: &Value) -> usize {
    let own = IN_PLACE.iter().any(|keyword| schema.get(keyword).is_some());
    usize::from(own) + children(schema).map(count_in_place).sum::<usize>()
}

fn depth(value: &Value) -> usize {
    1 + children(value).map(depth).max().unwrap_or(0)
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let members = value
        .as_object()
        .into_iter()
        .flat_map(serde_json::Map::values);
    value.as_array().into_iter().flatten().chain(members)
}

/// Runs `work` where it can recurse that deep. Unused stack costs only address space.
fn with_stack<T: Send>(levels: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    if levels <= INLINE_LEVELS {
        return work();
    }
    ensure!(
        levels <= MAX_LEVELS,
        "the record is nested too deeply to validate against a schema this large"
    );
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("sq-validate".into())
            .stack_size(levels * LEVEL_STACK_BYTES);
        let running = thread
            .spawn_scoped(scope, work)
            .map_err(|why| error!("cannot start the validator: {why}"))?;
        running
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
