//! Tells from the configurations of two images whether the new one may be unable to use a database's files.
//!
//! The official images name their version in the environment, and derived images inherit that.

use crate::object::Value;

struct Database {
    title: &'static str,
    /// The variables that may have its version, the most exact one first.
    variables: &'static [&'static str],
    /// How many numbers at the start of a version make up the major version.
    major_numbers: usize,
    /// The names of repositories and programs that stand for its server.
    names: &'static [&'static str],
    port: &'static str,
    directory: &'static str,
}

const DATABASES: [Database; 4] = [
    Database {
        title: "PostgreSQL",
        variables: &["PG_MAJOR", "PG_VERSION", "POSTGRESQL_VERSION"],
        major_numbers: 1,
        names: &["postgres", "postgresql", "postgis", "pgvector", "timescaledb", "patroni"],
        port: "5432/tcp",
        directory: "/var/lib/postgresql",
    },
    Database {
        title: "MariaDB",
        variables: &["MARIADB_VERSION", "MARIADB_MAJOR"],
        major_numbers: 2,
        names: &["mariadb", "mariadbd"],
        port: "3306/tcp",
        directory: "/var/lib/mysql",
    },
    Database {
        title: "MySQL",
        variables: &["MYSQL_VERSION", "MYSQL_MAJOR", "PS_VERSION"],
        major_numbers: 2,
        names: &["mysql", "mysqld", "mysql-server", "percona", "percona-server"],
        port: "3306/tcp",
        directory: "/var/lib/mysql",
    },
    Database {
        title: "MongoDB",
        variables: &["MONGO_VERSION", "MONGO_MAJOR", "PSMDB_VERSION"],
        major_numbers: 2,
        names: &["mongo", "mongod", "mongodb", "mongodb-community-server"],
        port: "27017/tcp",
        directory: "/data/db",
    },
];

/// Returns why only a person may replace an image. `earlier` is the environment of the image that runs, if it
/// is known, and `config` is the configuration of the new image.
pub(super) fn caution(path: &str, earlier: Option<&[String]>, config: &Value) -> Option<String> {
    let old = Vec::from_iter(earlier.into_iter().flatten().map(String::as_str));
    let new = Vec::from_iter(texts(&config["Env"]));
    let unknown = |what: &str| Some(format!("its version of {what} cannot be compared"));

    let mut is_known = false;
    for database in &DATABASES {
        let title = database.title;
        match (database.major_in(&old), database.major_in(&new)) {
            (None, None) => {}
            (Some(old), Some(new)) if old == new => is_known = true,
            (Some(old), Some(new)) => {
                return Some(format!("it goes from {title} {old} to {new}, another major version"));
            }
            _ => return unknown(title),
        }
    }

    // With another directory, PostgreSQL would start with an empty database.
    if earlier.is_some() && variable(&old, "PGDATA") != variable(&new, "PGDATA") {
        return Some("it has another data directory in PGDATA".to_owned());
    }

    let is_database = variable(&new, "PGDATA").is_some()
        || DATABASES.iter().any(|database| database.is_suggested_by(path, config));
    if is_database && !is_known { unknown("the database") } else { None }
}

impl Database {
    fn major_in(&self, environment: &[&str]) -> Option<String> {
        let is_of_bitnami =
            variable(environment, "BITNAMI_APP_NAME").is_some_and(|app| self.names.contains(&app));
        let mut names =
            self.variables.iter().copied().chain(is_of_bitnami.then_some("APP_VERSION"));
        names.find_map(|name| self.major_of(variable(environment, name)?))
    }

    /// Reads a package's version, such as `1:11.4.2+maria~ubu2404`.
    fn major_of(&self, version: &str) -> Option<String> {
        let version = version.split_once(':').map_or(version, |(_epoch, rest)| rest);
        let version =
            version.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next()?;
        let numbers = Vec::from_iter(version.split('.').map_while(|part| part.parse::<u32>().ok()));

        // PostgreSQL had two numbers up to 9.6.
        let count = if *numbers.first()? < 10 { 2 } else { self.major_numbers };
        Some(Vec::from_iter(numbers.get(..count)?.iter().map(u32::to_string)).join("."))
    }

    fn is_suggested_by(&self, path: &str, config: &Value) -> bool {
        let mut words = texts(&config["Entrypoint"]).chain(texts(&config["Cmd"])).chain([path]);
        let mut volumes = config["Volumes"].as_object().into_iter().flatten();

        words.any(|word| self.names.contains(&word.rsplit('/').next().unwrap_or(word)))
            || config["ExposedPorts"].get(self.port).is_some()
            || volumes.any(|(volume, _)| volume.starts_with(self.directory))
    }
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn variable<'a>(environment: &[&'a str], name: &str) -> Option<&'a str> {
    environment.iter().rev().find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_same_major_version_of_a_database_needs_no_person() {
        for (path, old, new, expected) in [
            ("library/postgres", "PG_MAJOR=17", "PG_MAJOR=17", ""),
            ("own/gis", "PG_MAJOR=17", "PG_MAJOR=18", "PostgreSQL 17 to 18"),
            ("own/gis", "PG_VERSION=9.5.25", "PG_VERSION=9.6.24", "9.5 to 9.6"),
            ("own/gis", "PG_MAJOR=17 PGDATA=/a", "PG_MAJOR=17 PGDATA=/b", "PGDATA"),
            ("db", "MARIADB_VERSION=1:11.4.2+maria", "MARIADB_VERSION=1:11.4.3+maria", ""),
            ("db", "MARIADB_VERSION=1:11.4.2+maria", "MARIADB_VERSION=1:11.8.1", "11.4 to 11.8"),
            ("db", "MYSQL_VERSION=8.0.39-1.el9", "MYSQL_VERSION=8.4.2-1.el9", "8.0 to 8.4"),
            ("db", "MONGO_VERSION=7.0.14", "MONGO_VERSION=8.0.0", "7.0 to 8.0"),
            ("db", "MYSQL_VERSION=8.0.39", "MARIADB_VERSION=11.4.2", "cannot be compared"),
            ("library/mysql", "MYSQL_MAJOR=innovation", "MYSQL_MAJOR=innovation", "cannot be"),
            ("library/mongo-express", "A=1", "A=2", ""),
        ] {
            let old = Vec::from_iter(old.split(' ').map(str::to_owned));
            let config = json!({"Env": Vec::from_iter(new.split(' '))});
            let found = caution(path, Some(&old), &config).unwrap_or_default();
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{new}");
        }

        assert!(
            caution("own/store", Some(&[]), &json!({"ExposedPorts": {"5432/tcp": {}}})).is_some()
        );
        assert!(caution("own/store", None, &json!({"Env": ["PG_MAJOR=17"]})).is_some());
    }
}
