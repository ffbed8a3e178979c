"""Operations on executions that may have left memory. They carry records from the archive."""
