"""A daemon as the client of other groups.

    group_calls      sends requests to the leader of another group
    control          submits a group's command to the controllers
    map_follower     polls the controllers for the shard map, and logs its configurations in order
    controller_view  what a replica has heard from the controllers

The connections within a group are in `replica/peers/`.
"""
