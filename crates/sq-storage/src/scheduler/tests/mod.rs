mod files;
mod policy;
mod reads;
