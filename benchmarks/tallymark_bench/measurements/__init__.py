"""The measurements behind the table's rows, one module for each subject."""
