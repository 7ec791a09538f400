"""Generated jobs fail at random points, and an oracle that knows no rule of ckptfs judges what is left."""
