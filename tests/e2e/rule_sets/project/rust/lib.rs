pub const URL: &str = env!("URL");
