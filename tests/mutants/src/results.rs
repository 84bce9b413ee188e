//! What a run with random mistakes has found so far. Each result is a line of a file at once, so a
//! run that was ended can go on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) struct Results {
    file: File,
    /// Of earlier runs: questions, and their answers in JSON.
    earlier: BTreeMap<String, String>,
}

impl Results {
    pub(crate) fn open(path: &Path, resumes: bool) -> Result<Results> {
        let text =
            if resumes { fs::read_to_string(path) } else { fs::write(path, "").map(|()| String::new()) };
        let text = text
            .with_context(|| format!("{}: --resume needs an earlier run with this --seed", path.display()))?;
        let earlier = text.lines().filter_map(|line| line.split_once('\t'));
        let earlier = earlier.map(|(question, answer)| (question.into(), answer.into())).collect();
        Ok(Results { file: File::options().append(true).open(path)?, earlier })
    }

    pub(crate) fn earlier<T: DeserializeOwned>(&self, question: &str) -> Option<T> {
        serde_json::from_str(self.earlier.get(question)?).ok()
    }

    pub(crate) fn note(&self, question: &str, answer: &impl Serialize) -> Result<()> {
        Ok((&self.file).write_all(format!("{question}\t{}\n", serde_json::to_string(answer)?).as_bytes())?)
    }
}
