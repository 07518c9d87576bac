//! The delivery of messages to webhooks, chat services and mail servers.
