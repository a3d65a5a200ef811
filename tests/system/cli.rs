//! The CLI as an operator uses it, including the commands in the README and the manual.

pub(crate) mod doctor;
pub(crate) mod invalid_file_cases;
pub(crate) mod invalid_files;
pub(crate) mod invalid_input;
pub(crate) mod outages;
pub(crate) mod readme;
pub(crate) mod remote_queries;
pub(crate) mod screens;
pub(crate) mod troubleshooting;
