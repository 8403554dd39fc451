"""What is specific to Stripe: meter events, and reading the meter, rejections and billing periods."""
