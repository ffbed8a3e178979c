"""`timeball bench timetables`: checks recurring jobs while the leader fails at their fire times."""
