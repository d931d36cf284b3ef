"""Quick starts: each writes a greeting, then prints the topic up to it, as a group's member."""
