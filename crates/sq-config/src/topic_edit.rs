//! Incremental changes to a topic's overrides.

use std::collections::BTreeSet;

use super::topic_options::{CLEANUP_POLICY, items};
use super::{ConfigType, FixedSetting, TopicConfigError, TopicKey, TopicOverrides};

#[derive(Debug)]
pub struct ConfigEdit {
    pub name: String,
    pub kind: EditKind,
}

#[derive(Debug)]
pub enum EditKind {
    Set(String),
    Delete,
    /// Adds comma-separated items to a list.
    Append(String),
    /// Removes comma-separated items from a list.
    Subtract(String),
}

/// Subtracts the items of `operand` from a list if `kind` says so, and otherwise appends them.
pub fn edit_list(old: &str, operand: &str, kind: &EditKind) -> String {
    let joined = format!("{old},{operand}");
    let mut list: Vec<_> = items(&joined).collect();
    if matches!(kind, EditKind::Subtract(_)) {
        let removed: BTreeSet<_> = items(operand).collect();
        list.retain(|item| !removed.contains(item));
    }
    list.join(",")
}

impl TopicOverrides {
    /// Applies all edits and validates the result.
    pub fn edited(&self, edits: &[ConfigEdit]) -> Result<Self, TopicConfigError> {
        let mut values = self.to_map();
        for edit in edits {
            let option = FixedSetting::accepted().find(|option| option.name == edit.name);
            let name = match option {
                Some(option) => option.name,
                None => TopicKey::from_name(&edit.name)?.name(),
            };
            let old = values.remove(name);
            let new = match &edit.kind {
                EditKind::Delete => continue,
                EditKind::Set(value) => value.clone(),
                EditKind::Append(operand) | EditKind::Subtract(operand) => {
                    let only = "SET or DELETE, since the setting is not a list";
                    let list = option.filter(|option| option.config_type == ConfigType::List);
                    let default = list.ok_or(TopicConfigError::Fixed { name, only })?.value;
                    let default = if name == CLEANUP_POLICY {
                        self.inherited_policy()
                    } else {
                        default
                    };
                    edit_list(old.as_deref().unwrap_or(default), operand, &edit.kind)
                }
            };
            values.insert(name.to_owned(), new);
        }
        Self::from_stored(&values)
    }
}
