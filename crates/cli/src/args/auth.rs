//! The subcommands of `auth`, `user` and `role`.

use std::ffi::OsString;

use balsa_go_syntax::parse_bool as boolean;
use clap::Subcommand;

/// The subcommands of `auth`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Enables authentication. Add the user root first.
    Enable {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Disables authentication.
    Disable {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Shows whether authentication is enabled.
    Status {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// The subcommands of `user`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Adds a user.
    Add {
        /// The user name, and optionally the password.
        #[arg(value_name = "USER[:PASSWORD]")]
        words: Vec<OsString>,
        /// Prompt for the password twice. If false, read one word from standard input.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
        interactive: bool,
        /// The password.
        #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
        new_user_password: String,
        /// Create the user without a password, for client certificate authentication.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        no_password: bool,
    },
    /// Deletes a user.
    Delete {
        /// The name of the user.
        #[arg(value_name = "USER")]
        words: Vec<OsString>,
    },
    /// Shows the roles of a user.
    Get {
        /// The name of the user.
        #[arg(value_name = "USER")]
        words: Vec<OsString>,
        /// Also show the permissions of the roles.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        detail: bool,
    },
    /// Lists all users.
    List {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Changes the password of a user.
    Passwd {
        /// The name of the user.
        #[arg(value_name = "USER")]
        words: Vec<OsString>,
        /// Prompt for the password twice. If false, read one word from standard input.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true")]
        interactive: bool,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The user and the role.
        #[arg(value_name = "USER ROLE")]
        words: Vec<OsString>,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user and the role.
        #[arg(value_name = "USER ROLE")]
        words: Vec<OsString>,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}

/// The subcommands of `role`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Adds a role.
    Add {
        /// The name of the role.
        #[arg(value_name = "ROLE")]
        words: Vec<OsString>,
    },
    /// Deletes a role.
    Delete {
        /// The name of the role.
        #[arg(value_name = "ROLE")]
        words: Vec<OsString>,
    },
    /// Shows the permissions of a role.
    Get {
        /// The name of the role.
        #[arg(value_name = "ROLE")]
        words: Vec<OsString>,
    },
    /// Lists all roles.
    List {
        /// The command takes no arguments: any word is an error.
        #[arg(hide = true)]
        words: Vec<OsString>,
    },
    /// Grants a role access to a key or a range of keys.
    GrantPermission {
        /// The role; read, write or readwrite; the key; and optionally the range end.
        #[arg(value_name = "ROLE TYPE KEY RANGE_END")]
        words: Vec<OsString>,
        /// Match all keys with this prefix.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        prefix: bool,
        /// Match all keys greater than or equal to the key, in byte order.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        from_key: bool,
    },
    /// Revokes a permission from a role.
    RevokePermission {
        /// The role, followed by the key and the optional range end exactly as they were granted.
        #[arg(value_name = "ROLE KEY RANGE_END")]
        words: Vec<OsString>,
        /// Match all keys with this prefix.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        prefix: bool,
        /// Match all keys greater than or equal to the key, in byte order.
        #[arg(long, value_parser = boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false")]
        from_key: bool,
    },
    /// An unknown subcommand, which prints the help.
    #[command(external_subcommand)]
    Other(Vec<OsString>),
}
