"""Works out what the columns of a file mean, and which metrics they count for."""
